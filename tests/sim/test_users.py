"""The simulated users get their answers, and the simulator counts what that has cost."""

from lab.simulation.fleets import granite
from lab.simulation.users import Crowd, boards


def test_a_question_fails_only_with_its_entry_and_the_weights_read_are_counted() -> None:
    world = Crowd(boards("3xraspberry-pi-5"), granite()).begin()
    assert world.tally.read_bytes == sum(granite().bytes_of(each.warm) for each in world.up())
    questions = [world.ask_once(device) for device in world.up()]
    world.serve(3)
    world.crash(lost := questions[0].coordinator)
    world.serve_all()
    assert [each.has_failed for each in questions] == [each.entry is lost for each in questions]
    assert all(round(each.tokens) == 256 for each in questions if not each.has_failed)
