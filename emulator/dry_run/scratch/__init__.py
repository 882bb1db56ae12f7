"""The scratch folder that keeps the script of a dry run or a crash test from harming the user's files."""
