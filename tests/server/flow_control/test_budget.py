"""Admission of uploads, stripes and downloads to the memory budget."""

from contextlib import ExitStack

from foedus.protos.channel import CHUNK_BYTES
from foedus.server.flow_control.budget import MAX_UPLOADS_PER_CALLER, STREAM_BYTES, TransferBudget

LARGE = 25_000_000


def make_budget(num_streams):
    return TransferBudget(num_streams * STREAM_BYTES * 4 // 3)


async def test_uploads_are_admitted_in_order_as_memory_is_released():
    budget, stacks = make_budget(2), [ExitStack() for _ in range(5)]
    uploads = [stack.enter_context(budget.reserve_upload(site, LARGE)) for site, stack in enumerate(stacks)]

    def list_admitted():
        return [site for site, upload in enumerate(uploads) if upload.admitted.done()]

    assert list_admitted() == [0, 1]
    stacks[2].close()  # gives up while it waits
    assert list_admitted() == [0, 1]
    stacks[0].close()
    assert list_admitted() == [0, 1, 3]
    assert budget.reserved_bytes == 2 * STREAM_BYTES
    for stack in stacks:
        stack.close()
    assert (budget.reserved_bytes, budget.num_waiting) == (0, 0)


async def test_small_uploads_reserve_little():
    budget = make_budget(1)
    with ExitStack() as stack:
        assert all(stack.enter_context(budget.reserve_upload(site, 1000)).admitted.done() for site in range(1000))


async def test_one_callers_stalled_uploads_do_not_block_others():
    budget = make_budget(MAX_UPLOADS_PER_CALLER + 1)
    with ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(budget.reserve_upload("greedy", LARGE))
        assert stack.enter_context(budget.reserve_upload("other", LARGE)).admitted.done()


async def test_stripes_leave_half_of_the_memory_to_uploads():
    budget = make_budget(6)
    with ExitStack() as stripes, ExitStack() as stack:
        assert [stripes.enter_context(budget.reserve_stripe(site)) for site in range(5)] == [True] * 3 + [False] * 2
        uploads = [stack.enter_context(budget.reserve_upload(site, LARGE)) for site in range(4)]
        assert [upload.admitted.done() for upload in uploads] == [True, True, True, False]
        stripes.close()
        assert uploads[3].admitted.done()


def test_download_chunks_shrink_with_the_number_of_downloads():
    budget = TransferBudget(512 << 20)
    with ExitStack() as stack:
        for _ in range(256):
            stack.enter_context(budget.count_download())
        assert budget.limit_download_chunk() == CHUNK_BYTES // 8
    assert budget.limit_download_chunk() == CHUNK_BYTES
