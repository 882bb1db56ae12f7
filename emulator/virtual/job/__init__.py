"""The processes of one emulated job, and what starts, ends and coordinates them."""
