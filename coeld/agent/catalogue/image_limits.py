"""Fixes the size of a request's large images on the device that was asked."""

from coeld.agent.support.node_watch import NodeWatch
from coeld.settings.engine import EngineSettings
from coeld.swarm.models.large_images import LargeImageLimit, large_image_limit
from coeld.wire.demand import Installed


class ImageLimits:
    def __init__(self, node: NodeWatch, settings: EngineSettings) -> None:
        self._node, self._settings = node, settings

    def of(self, model: Installed) -> LargeImageLimit:
        if self._settings.image_pixels_max:  # that applies to all images
            return LargeImageLimit()
        return large_image_limit(model, self._node.view.devices.present)

    def is_reduced(self, name: str) -> bool:
        model = self._node.view.models.served.get(name)
        return model is not None and model.can_see and self.of(model).is_reduced
