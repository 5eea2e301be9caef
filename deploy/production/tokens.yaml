# One token for each program, for tokens.sh or as further values of the Helm chart.
tokens:
  declared:
    # It publishes jobs, and waits for their results.
    web: {roles: ["publish:apps", "track:apps"]}
    # It runs jobs. To forward steps, it also needs `publish` for the topic that receives them.
    builder: {roles: ["consume:apps"]}
    # It publishes the rows of the outbox. To carry out rows that cancel a job, it also needs `track`.
    relay: {roles: ["publish:apps"]}
    # It applies the topic file, and retries dead jobs. To declare schedules, it also needs `publish`.
    # To see and retry flows, it needs its roles for the topics of their steps too, as in `manage:apps*`.
    deploy: {roles: ["manage:apps", "consume:apps"]}
    # They read how many jobs are due, and scrape the nodes. Neither can read or cancel a job.
    autoscaler: {roles: [metrics]}
    metrics: {roles: [metrics]}
