"""Makes topics, consumers, schedules and SQS queues match a declaration, for `POST /v1/apply`.

`reading` and `merging` validate the documents, and `comparing` finds the changes. `drops`, `trial` and `permissions`
check them, and `applying` takes these steps in order. Each step yields to the event loop after every declared thing.
"""
