"""The routes of jobs: one job by its id, lists of jobs and dead letters, and actions on a selection of them."""
