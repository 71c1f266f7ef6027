//! Reads the answer to `GET /services` from stdin, and prints each service's name and image.

use std::io;

use mesh_api::{Service, ServiceSpec, strip_nulls};

fn main() -> serde_json::Result<()> {
    let services: Vec<Service> = serde_json::from_reader(io::stdin().lock())?;
    for mut service in services {
        // A spec is kept as its client sent it, and Go clients send `null` for unset values.
        strip_nulls(&mut service.spec);
        let spec: ServiceSpec = serde_json::from_value(service.spec)?;
        let image = spec.task_template.container_spec.unwrap_or_default().image;
        println!("{} {image}", spec.name);
    }
    Ok(())
}
