"""TCP relays: links between members that can be slow, lossy or cut, and a load balancer."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass

# The least time after which Linux sends a lost segment again.
RETRANSMISSION_SECONDS = 0.2
CHUNK_BYTES = 64 << 10
CHUNKS_IN_FLIGHT_MAX = 4096


@dataclass
class Link:
    """What happens to the data in each direction, as in benches/versus/delay.rs."""

    delay_seconds: float = 0
    # The share of the chunks that are delayed as if TCP had to repeat them. At 1, none arrives.
    loss: float = 0


async def relay(address: str, targets: list[str], link_from: Callable[[int], Link] = lambda port: Link()) -> None:
    """Passes each connection to the first target that accepts it, over the link for its source port."""

    async def serve(near_reader: asyncio.StreamReader, near_writer: asyncio.StreamWriter) -> None:
        with closing(near_writer):
            # Finding a port's owner can take long, and must not hold up the other links.
            link = await asyncio.to_thread(link_from, near_writer.get_extra_info("peername")[1])
            for target in targets:
                try:
                    far_reader, far_writer = await asyncio.open_connection(*target.split(":"))
                except OSError:
                    continue
                await asyncio.gather(copy(near_reader, far_writer, link), copy(far_reader, near_writer, link))
                return

    async with asyncio.TaskGroup() as connections:

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connections.create_task(serve(reader, writer))

        with closing(await asyncio.start_server(accept, *address.split(":"))):
            await asyncio.Future()


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, link: Link) -> None:
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_IN_FLIGHT_MAX)

    async def receive() -> None:
        with suppress(OSError):
            while chunk := await reader.read(CHUNK_BYTES):
                await in_flight.put((time.monotonic(), chunk))
        await in_flight.put((time.monotonic(), b""))

    receiving = asyncio.create_task(receive())
    try:
        while True:
            sent, chunk = await in_flight.get()
            while random.random() < link.loss:
                sent += RETRANSMISSION_SECONDS
                await asyncio.sleep(sent - time.monotonic())
            if link.delay_seconds:
                await asyncio.sleep(sent + link.delay_seconds - time.monotonic())

            if not chunk:
                return
            writer.write(chunk)
            await writer.drain()
    except OSError:
        return
    finally:
        receiving.cancel()
        writer.close()
