"""Forecasts from a job file whether a job will fit and train efficiently enough (docs/forecasts.md)."""
