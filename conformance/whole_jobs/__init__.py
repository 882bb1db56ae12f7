"""The training jobs by which the suite tests the runtime itself, and the plain loop that they must equal.

    recipe     describes a job: its model, optimizer, data, layout and settings
    jobs       the fixed recipes of the suite, which together run the code that can change a model
    faults     the faults that take a job through the hard situations
    train      the script of a recipe, with the shipped Trainer
    plain      the same training in one process, without the runtime
    samples    the order in which a job must train its data
    sizes      the thresholds that the script lowers

``conformance/crashtest/_trial.py`` runs and judges them. ``python -m tests.jobs.campaign`` draws further
recipes.
"""
