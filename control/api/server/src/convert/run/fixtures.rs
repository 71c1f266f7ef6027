//! The image that tests and the fuzzer create containers from.

use mesh_image::{Config, Digest, Image};
use serde_json::json;

pub(crate) fn image() -> Image {
    let config = json!({
        "architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []},
        "config": {
            "Entrypoint": ["/entry"], "Cmd": ["serve"], "Env": ["A=image", "B=image"],
            "ExposedPorts": {"80/tcp": {}, "53/udp": {}}, "WorkingDir": "srv",
            "Labels": {"mesh.runtime": "process", "mesh.privileged": "true"},
        },
    });
    Image {
        id: Digest::of(b"image"),
        config: Config::parse(config.to_string()).expect("the configuration is valid").into(),
        repo_tags: Vec::new(),
        repo_digests: Vec::new(),
        size: 0,
        layer_sizes: Vec::new(),
        layers: Vec::new(),
    }
}
