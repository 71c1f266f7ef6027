//! The entry points for `cargo xtask fuzz`.

use mesh_api as api;
use mesh_control::{model::ClusterSpec, store::Store};
use serde_json::json;

pub use super::volume_copies::fuzz::{volume_examples, volume_messages};
use super::{
    convert::{self, run},
    request::{Body, Filters, typed},
};

/// Fuzzes request bodies; the first byte selects the kind of request. Any input must yield a spec
/// or an error.
pub fn body(store: &Store, data: &[u8]) {
    let Some((kind, json)) = data.split_first() else { return };
    let Ok(value) = Body::from_bytes(json).value() else { return };
    match kind % 6 {
        0 => {
            let Ok(spec) = convert::spec::service_spec(store, value) else { return };
            // `inspect` must be able to show the stored spec.
            let view = convert::service::raw_spec(&spec);
            assert_eq!(view["Name"].as_str().unwrap_or_default(), spec.name);
        }
        1 => {
            let Ok(request) = typed::<api::NetworkCreate>(value) else { return };
            drop(convert::local_network::spec(request.clone()));
            drop(convert::network::spec(request));
        }
        2 => drop(typed::<api::NodeSpec>(value).and_then(convert::node::spec)),
        3 => {
            let request = typed::<api::SwarmInit>(value);
            drop(request.and_then(|init| convert::cluster::init(init, ClusterSpec::default())));
        }
        4 => drop(typed::<api::SwarmJoin>(value).and_then(convert::cluster::join)),
        _ => drop(typed::<api::ClusterSpec>(value)),
    }
}

/// Fuzzes the request that creates a container. The value of the JSON's extra key `Update` is then
/// applied as a `docker update` request.
///
/// # Panics
/// If the spec changes in a round trip through the local store's JSON format, or in an empty
/// update.
pub fn container(json: &[u8]) {
    let Ok(value) = Body::from_bytes(json).value() else { return };
    let change = value["Update"].clone();
    let convert = |input| run::container(input, &run::fixtures::image(), run::Context::default());
    let Ok((spec, _)) = run::parse(value).and_then(convert) else { return };
    let mut stored: mesh_local::Spec =
        serde_json::from_value(json!(spec)).expect("a stored spec can be read");
    run::update(&mut stored, json!({})).expect("an accepted spec stays valid");
    assert_eq!(stored, spec);
    if run::update(&mut stored, change).is_ok() {
        assert_eq!(stored.task.container.host_access, spec.task.container.host_access);
    }
}

/// Fuzzes the `filters` parameter of a query.
pub fn filters(text: &str) {
    let _ = Filters::parse(text, &["label", "name", "id"]);
}
