"""Lets one method serve both clients: it returns its result with a `Client`, and is awaited with an `AsyncClient`."""

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Protocol, cast, overload

from falconq_cluster.client.async_client import AsyncClient
from falconq_cluster.client.client import Client


class ClientMethod[**P, T](Protocol):
    """A bound method whose first argument decides whether it is awaited."""

    @overload
    def __call__(self, client: Client, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def __call__(self, client: AsyncClient, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]: ...


class _Unbound[**P, T](Protocol):
    def __get__(self, instance: object, owner: object) -> ClientMethod[P, T]: ...


def with_either_client[**P, T](
    method: Callable[Concatenate[Any, Client | AsyncClient, P], T | Coroutine[Any, Any, T]],
) -> _Unbound[P, T]:
    """Gives the method its two signatures for type checkers. It changes nothing at run time."""
    return cast("_Unbound[P, T]", method)
