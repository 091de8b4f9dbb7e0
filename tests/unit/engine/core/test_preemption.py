"""Which request gives way when the KV cache is full, and whose pages are kept copied."""

from coeld.sizing.context import PAGE_TOKENS
from coeld.wire.fair_queue import Ticket
from lab.engines.span_devices import A, B


def test_the_newest_request_is_preempted_so_that_all_end_in_their_order(device) -> None:
    asked, alone = device(A), device(B)
    scheduler, kv = asked.scheduler, asked.model.kv
    requests = [asked.submit(PAGE_TOKENS, [10 + n] * 9, ticket=Ticket("", n)) for n in range(3)]
    scheduler.turn()
    kv.limit_bytes = kv.bytes  # one page each, and each will need a second
    while scheduler.active:
        unfinished = [each for each in requests if each.generated < PAGE_TOKENS]
        assert scheduler.active == unfinished[: len(scheduler.active)]
        scheduler.turn()
    assert scheduler.preemptions > 0
    assert all(each.listener.tokens == alone.answer(PAGE_TOKENS, each.prompt) for each in requests)


def test_a_private_request_withdraws_only_its_own_tokens_from_the_copier(device) -> None:
    asked = device(A)
    chat = asked.ask(2, cache_prompt=True)
    asked.submit(2).cancelled.set()
    asked.finish()
    assert asked.scheduler.latest == (chat.keys, chat.computed)
    asked.ask(2)
    assert asked.scheduler.latest == ([], 0)
