"""Tests fthsdp itself by fuzzing, model checking, mutation testing, driver comparison and regression runs."""
