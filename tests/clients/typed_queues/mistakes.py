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
    print((await s.THUMBNAILS.job(client, "1.0")).result + 1)  # The wrong type of a looked-up result.
    await s.WELCOME.put_schedule(client, "a", s.Reindex(document_id=1))  # Another queue's message in a schedule.
    await s.WELCOME.put_schedule(client, "a", s.Welcome(user_id=1), delay_ms=1)  # An option that no schedule has.
    s.REVIEWS.ask(job, s.Welcome(user_id=1))  # Another queue's message in a question.
    await s.REVIEWS.answer(client, "yes", to=s.IMPORTS, unique_key=7)  # The wrong type of answer.
    print(s.REVIEWS.answer_of(job) + 1)  # A forgotten timeout.
    s.REVIEWS.set_final_job(job, job.message)  # A step that nobody could answer.
    s.handlers.on(s.REVIEWS)(s.summarize)  # A question's handler with the wrong result.
    s.handlers.on(s.VOTES)(s.reindex)  # A handler on the wrong question.
    s.handlers.on(s.REINDEX, batch=8)(s.reindex)  # A handler of single jobs for batches.
    s.handlers.on(s.AUDITS)(s.audit)  # A batch handler without its size.
    s.handlers.on(s.WELCOME, batch=8)(s.audit)  # A batch handler on the wrong queue.
    s.handlers.on(s.LENGTHS, batch=8)(s.named)  # A batch handler with the wrong results.
    s.handlers.on(s.LENGTHS, batch=8)(s.total)  # One result for a whole batch.
    s.handlers.on(s.LENGTHS, batch=8)(s.silent)  # A batch handler that forgets its results.
    s.handlers.on(s.AUDITS, fill_ms=5)  # An option of batches without their size.
    client.worker("audits", message_type=s.Welcome, batch=8).handler(s.audit)  # The wrong batch handler by name.
