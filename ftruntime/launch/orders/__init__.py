"""Carries an operator's orders to a job."""
