"""Observability settings of a process, read from the environment. By default only status reports are on."""

from collections.abc import Mapping
from typing import Literal

import msgspec

from ftruntime.protocol.errors import ConfigError


class Observe(msgspec.Struct, frozen=True):
    """How one process is observed.

    log:           file for the structured log, "-" for standard error, "" for none
    form:          the log's format: JSON lines, or human-readable
    metrics_port:  the port of the Prometheus metrics; 0 means none
    metrics_host:  the address at which the metrics are served
    spans:         whether to send OpenTelemetry spans to whatever provider the process has set up
    publish_s:     minimum seconds between a leader's reports to the store; 0: never
    """

    log: str = ""
    form: Literal["json", "human"] = "json"
    metrics_port: int = 0
    metrics_host: str = "127.0.0.1"
    spans: bool = False
    publish_s: float = 1.0


def observed(environment: Mapping[str, str], offset: int = 0) -> Observe:
    """Read the settings in FTHSDP_LOG, FTHSDP_LOG_FORM, FTHSDP_METRICS_PORT, FTHSDP_METRICS_HOST,
    FTHSDP_SPANS and FTHSDP_STATUS_SECONDS. The global rank ``offset`` is added to the port, which wraps after
    65535.

    Raises ConfigError.
    """
    found = {name: environment[variable] for name, variable in VARIABLES.items() if environment.get(variable)}
    try:
        wanted = msgspec.convert(found, Observe, strict=False)
    except msgspec.ValidationError as error:
        name = str(error).rpartition("$.")[2].strip("`")
        raise ConfigError(f"{VARIABLES.get(name, name)} is {found.get(name)!r}: {error}") from None
    if not 0 <= wanted.metrics_port <= 65535:
        raise ConfigError(f"FTHSDP_METRICS_PORT is {wanted.metrics_port}: it must be 0 to 65535")
    if not 0 <= wanted.publish_s < 3600:
        raise ConfigError(f"FTHSDP_STATUS_SECONDS is {wanted.publish_s:g}: it must be 0 to 3600")
    port = wanted.metrics_port + offset % (65536 - wanted.metrics_port) if wanted.metrics_port else 0
    return msgspec.structs.replace(wanted, metrics_port=port)


VARIABLES = {
    "log": "FTHSDP_LOG",
    "form": "FTHSDP_LOG_FORM",
    "metrics_port": "FTHSDP_METRICS_PORT",
    "metrics_host": "FTHSDP_METRICS_HOST",
    "spans": "FTHSDP_SPANS",
    "publish_s": "FTHSDP_STATUS_SECONDS",
}
