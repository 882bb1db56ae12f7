"""The injector of faults into real processes, for dry runs and crash tests (docs/crash-test.md).

    injector   decides which fault is due in a process, and injects each once
    effects    implements each kind of fault
    stand_in   keeps a rank running after its launcher has seen it exit
    driver     reports the injection points that a rank reaches, and passes its messages through ``network``

The first three need only the standard library, because a tested job's Python may have no fthsdp.
"""
