"""``fthsdp crashtest``: breaks an unchanged training job and says whether it still trained the same.

The files, in the order in which a test passes through them (docs/crash-test.md):

    session      runs the job undisturbed, then each case, and shrinks the failures
    faults       sweeps and draws cases from the points that the undisturbed job has reached
    scheduler    submits the job in a scratch folder until it ends, and injects faults of the whole job
    operator     looks at a launched job and steers it, with the shipped commands
    submission   starts the command, as a fork of a process that has imported torch where it can
    probe/       runs inside the job: writes ``records``, and injects faults at named points
    history      turns the records of a run into the steps that its final state contains
    judge        checks those steps, with the files that it lists; ``noise`` says what differs without a fault

This file imports nothing, because every Python process of a tested job imports it.
"""
