"""Makes a fork server import all of Hydra, which loads most of itself only when it looks for plugins."""

from hydra.core.plugins import Plugins

Plugins.instance()
