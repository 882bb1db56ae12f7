"""The settings of an emulated job, and files of them."""
