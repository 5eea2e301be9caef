"""The kinds of worker against which each scenario with a `stage` runs, and the marks that leave some out."""

SUPERVISED = ("supervised_threads", "supervised_asyncio")
KINDS = ("threads", "asyncio", "typescript", *SUPERVISED)
"""Each has a fixture `NAME_program`, which returns a command and its working directory."""


def not_for(*kinds, because):
    """Marks a scenario that does not apply to these kinds of worker."""

    def mark(scenario):
        scenario.excluded = dict.fromkeys(kinds, because) | getattr(scenario, "excluded", {})
        return scenario

    return mark


without_supervisor = not_for(*SUPERVISED, because="A supervisor ends the work, as test_supervisor.py shows.")
own_program = not_for(*SUPERVISED, because="The command only runs a worker, once.")
once_per_language = not_for("asyncio", *SUPERVISED, because="All Python workers share this code.")
