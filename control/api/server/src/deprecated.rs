//! Deprecated aliases of renamed items.

use std::sync::Arc;

use mesh_api::Map;
use mesh_image::Store as Images;

use super::node_api::events::LocalEvents;

impl LocalEvents {
    #[doc(hidden)]
    #[deprecated(note = "use `record`")]
    pub fn tell(&self, kind: &str, action: impl Into<String>, id: String, attributes: Map) {
        self.record(kind, action, id, attributes);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `subscribe_to`")]
    pub fn hear_of(self: &Arc<Self>, images: &Images) {
        self.subscribe_to(images);
    }
}
