"""Chooses the gradient route of an optimizer. CONTRIBUTING.md lists the routes.

A route decides which ranks average their gradients. It has two *settings*: within a worker, for
local steps, and across all workers, for the methods of this package.
"""

from typing import Any

from consensus_opt.backends.route import Route
from consensus_opt.gradient_sync.routes.hooks import HookRoute
from consensus_opt.transports.transport import Transport
lazy from consensus_opt.gradient_sync.routes.ddp import DDPRoute  # torch may lack torch.distributed


def find_route(optimizer: Any, transport: Transport, is_default: bool) -> Route:
    """Return the route for an optimizer whose workers this transport connects.

    ``is_default`` says that ``find_transport`` has made the transport, and not the script.
    """
    workers = optimizer.workers
    if transport.batch or workers.context.is_elastic:
        return Route(transport)
    of_engine: Route | None = workers.engine.route(transport)
    if of_engine is not None:
        return of_engine
    if transport.levels()[-1].serves_ddp:
        return DDPRoute(optimizer, transport, is_default)
    return HookRoute(optimizer, transport)
