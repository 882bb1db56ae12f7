"""Handlers that apply each kind of fault to an emulated job, grouped as in ``faultinject.vocabulary``."""
