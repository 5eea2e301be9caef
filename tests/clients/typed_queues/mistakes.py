"""Each line that ends with a comment has a mistake, which a type checker must report."""

import service as s

from falconq_cluster.client import AsyncClient, Job


async def mistakes(client: AsyncClient, job: Job[s.Import]) -> None:
    await s.WELCOM.publish(client, s.Welcome(user_id=1))  # A mistyped name.
    await s.WELCOME.publish(client, s.Reindex(document_id=1))  # Another queue's message.
    await s.WELCOME.publish(client, {"userid": 1})  # A wrong field in a dict.
    await s.WELCOME.publish(client, s.Welcome(userid=1))  # A wrong field in the model.
    s.WELCOME.outbox_insert(s.Reindex(document_id=1))  # Another queue's message in the outbox.
    s.WELCOME.outbox_insert(s.Welcome(user_id=1), partitionkey="a")  # A misspelt option.
    s.ROWS.forward(job, [s.Welcome(user_id=1)])  # Another queue's message in a forward.
    s.handlers.on(s.WELCOME)(s.reindex)  # A handler on the wrong queue.
    s.handlers.on(s.IMPORTS)(s.summarize)  # A handler with the wrong result.
    print((await s.THUMBNAILS.wait(client, "1.0")).result + 1)  # The wrong type of result.
