"""Tells the model what an operation does to other jobs than those which it names.

A forward may take or yield a unique key, and the leader's entry may publish a notice. These *inner steps* come in the
middle of an operation, when the model can't compare itself with the state. So it follows them at the operation's end.
"""

from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

from falconq_cluster.server.machine.operations import flows, held_keys, questions
from falconq_cluster.server.machine.operations.leases import key_taking, pull_and_settle


@contextmanager
def inner_steps_noted(model):
    """Each of the model's methods below gets the arguments of a call after its transaction, and then its result."""
    followers = [
        (held_keys, "put_again", model.follow_held_move),
        (key_taking, "place", model.follow_publish_again),
        (key_taking, "cancel_flow", model.follow_result),
        (key_taking, "cancel_message", model.follow_result),
        (key_taking, "note_successor", model.follow_successor),
        (key_taking, "_absorb", model.follow_absorption),
        (key_taking.KeyTaker, "give_way", model.follow_yield),
        (questions, "answer_flow", model.follow_result),
        (flows, "append_many", model.follow_notice),
    ]
    with ExitStack() as stack:
        for owner, name, follow in followers:
            stack.enter_context(patch.object(owner, name, _noting(model, getattr(owner, name), follow)))
        stack.enter_context(patch.object(key_taking.KeyTaker, "take", _noting_take(model, key_taking.KeyTaker.take)))
        failing = partial(_noting_lost_results, model, pull_and_settle.failing_lost_results)
        stack.enter_context(patch.object(pull_and_settle, "failing_lost_results", failing))
        yield


def _noting(model, function, follow):
    def noted(*arguments):
        result = function(*arguments)
        own = (each for each in arguments if not isinstance(each, flows.Transaction))
        model.inner_steps.append(partial(follow, *own, result))
        return result

    return noted


def _noting_take(model, take):
    """The key is judged before the cancellation of its last flow, which would hide that this flow was running."""

    def noted(taker, tx):
        model.inner_steps.append(partial(model.follow_take, taker))
        take(taker, tx)

    return noted


def _noting_lost_results(model, failing, tx, topic, operation):
    changed = failing(tx, topic, operation)
    model.settled_as[id(operation)] = changed
    return changed
