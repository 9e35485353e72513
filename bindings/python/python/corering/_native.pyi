from typing import Any, Callable

ffi: Any
lib: Any

class Method:
    def __init__(self, function: Callable[..., Any], qualified_name: str) -> None: ...

class Target:
    def __init__(
        self, owner_class: type, check: Callable[[int], int], db: int, snapshot: int, keyspace: int, read_only: bool, read_flags: int
    ) -> None: ...

def check_interrupts_in_this_thread() -> int: ...
