"""The machine against a model that anyone can check by reading, and against replicas that restart at each step."""

from tests.unit.server.machine.list_model import MachineAndModel

TestMachineAndModel = MachineAndModel.TestCase
