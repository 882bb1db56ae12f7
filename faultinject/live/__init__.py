"""The injector of faults into real processes, for rehearsals and crash tests (docs/schedules.md).

    injector   decides which fault is due in a process, and strikes each once
    effects    has what each kind does there
    stand_in   lets a rank outlive the launcher's belief that it is dead
    driver     reports the points that a rank reaches, and passes its messages through ``network``

The first three need only the standard library, because a tested job's Python may have no fthsdp.
"""
