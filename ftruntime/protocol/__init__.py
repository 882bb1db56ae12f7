"""The FT-HSDP protocol as pure state machines (design sections 2 and 3).

One ``Rank`` per process: ``step(event, now)`` takes an event and returns effects, which a driver carries
out. ``events``, ``effects``, ``messages`` and ``store`` are the whole vocabulary between the two.
"""
