"""Changes and cancels of messages in any mix with all else, against a model and a replica that restarts at each step.

The model knows of each message what it is like by now, and of each consumer what it was handed since it began, or
went on, somewhere.
"""

import pytest

from tests.unit.server.machine.edit_model import AmendingAndModel

TestAmendingAndModel = pytest.mark.slow(AmendingAndModel.TestCase)
