//! Tests the conversion of a `docker run` request's JSON to a standalone container's spec.

use mesh_types::{container::MountSource, host_access::Device};

use super::{fixtures::image, *};

fn convert(mut body: Value) -> Result<Spec, ApiError> {
    body["Image"] = json!("web");
    container(parse(body)?, &image(), Context::default()).map(|(spec, _)| spec)
}

fn with_host(host: Value) -> Result<Spec, ApiError> {
    convert(json!({"HostConfig": host}))
}

#[test]
fn the_image_supplies_defaults_but_no_privileges() {
    let Spec { task, request, .. } = convert(json!({"env": ["B=own"]})).unwrap();
    assert_eq!(request["Env"], json!(["B=own", "A=image"]));
    assert_eq!((task.dir.as_deref(), task.runtime), (Some("/srv"), Runtime::Oci));
    assert!(task.labels.contains_key("mesh.privileged") && task.container.host_access.is_default());
}

#[test]
fn a_privileged_container_keeps_the_default_profile_that_it_names() {
    for (is_privileged, expected) in [(false, None), (true, Some("docker-default"))] {
        let host = json!({"Privileged": is_privileged, "SecurityOpt": ["apparmor=docker-default"]});
        let privileges = with_host(host).unwrap().task.container.privileges;

        assert_eq!(privileges.apparmor_profile.as_deref(), expected);
    }
}

#[test]
fn an_entry_point_replaces_the_arguments_of_the_image() {
    for (body, argv) in [
        (json!({"Cmd": [], "Entrypoint": null}), "/entry serve"),
        (json!({"Cmd": "x"}), "/entry x"),
        (json!({"Entrypoint": "sh"}), "sh"),
        (json!({"Entrypoint": []}), "serve"),
        (json!({"Entrypoint": [""], "Cmd": ["x"]}), "x"),
    ] {
        assert_eq!(convert(body).unwrap().task.command.join(" "), argv);
    }
    assert_eq!(convert(json!({"Entrypoint": [""]})).unwrap_err().status, 400);
}

#[test]
fn anonymous_volumes_yield_to_other_mounts() {
    let host = json!({"Binds": ["/srv:/a:ro,Z", "data:/b:nocopy"], "Tmpfs": {"/c": "size=1m"}});
    let spec = convert(json!({"Volumes": {"/a/": {}, "/d": {}}, "HostConfig": host})).unwrap();
    let [a, b, c, d] = &spec.task.container.mounts[..] else { panic!("{spec:?}") };
    assert!(a.read_only && matches!(a.source, MountSource::Bind { create: true, .. }));
    assert!(matches!(b.source, MountSource::Volume { name: Some(_), no_copy: true, .. }));
    assert!(matches!(&c.source, MountSource::Tmpfs { options, .. } if *options == ["size=1m"]));
    assert!(matches!(d.source, MountSource::Volume { name: None, .. }));
}

#[test]
fn the_network_of_the_mode_comes_first() {
    for (mode, networks, joined) in [
        ("", json!({}), "bridge"),
        ("default", json!({"default": {}}), "bridge"),
        ("default", json!({"a": {}}), "a"),
        ("b", json!({"a": {}, "b": {}}), "b a"),
    ] {
        let networks = json!({"EndpointsConfig": networks});
        let spec =
            convert(json!({"HostConfig": {"NetworkMode": mode}, "NetworkingConfig": networks}));
        let names = spec.unwrap().networking.joins.into_iter().map(|join| join.network);
        assert_eq!(Vec::from_iter(names).join(" "), joined);
    }
}

#[test]
fn publishing_all_ports_keeps_the_explicit_bindings() {
    let bindings = json!({"80": [{"HostPort": "8000-8009"}]});
    let mut host = json!({"PublishAllPorts": true, "PortBindings": bindings});
    let ports = with_host(host.clone()).unwrap().networking.ports.into_iter();
    let ports: Vec<_> = ports.map(|port| (port.target, port.host_ports)).collect();
    assert_eq!(ports, [(80, Some(8000..=8009)), (53, None)]);
    host["NetworkMode"] = json!("host");
    let spec = with_host(host).unwrap();
    assert!(spec.task.host_network && spec.networking.ports.is_empty());
}

#[test]
fn gpus_are_cdi_devices() {
    let spec = with_host(json!({"DeviceRequests": [{"Count": -1, "Capabilities": [["gpu"]]}]}));
    let devices = spec.unwrap().task.container.host_access.devices;
    assert_eq!(devices, [Device::Cdi("nvidia.com/gpu=all".into())]);
}

#[test]
fn an_update_changes_only_what_it_names() {
    let host = json!({"Memory": 8 << 20, "MemorySwap": 12 << 20, "PidsLimit": 5, "CpuShares": 9});
    let mut spec = with_host(host).unwrap();
    let change = json!({"Memory": 9 << 20, "CpuShares": 0, "PidsLimit": 0, "Devices": null});
    update(&mut spec, change).unwrap();
    let Container { swap_bytes, tuning, .. } = &spec.task.container;
    assert_eq!((*swap_bytes, tuning.cpu_shares), (Some(3 << 20), 9));
    assert_eq!(spec.task.resources.limits.pids, 0);
    assert_eq!(spec.request["HostConfig"]["Memory"], 9 << 20);
    for change in [json!({"Memory": 13 << 20}), json!({"Privileged": true})] {
        assert_eq!(update(&mut spec, change).unwrap_err().status, 400);
    }
}

#[test]
fn invalid_and_unsupported_settings_are_refused_by_name() {
    for (host, status, expected) in [
        (json!({"blkioweight": 10}), 501, "--blkio-weight"),
        (json!({"CgroupParent": "/mine"}), 501, "--cgroup-parent"),
        (json!({"MaskedPaths": ["proc"]}), 400, "not absolute"),
        (json!({"IpcMode": "guest"}), 400, "invalid --ipc"),
        (json!({"CgroupnsMode": "guest"}), 400, "use private or host"),
        (json!({"PidMode": "guest"}), 400, "--pid"),
        (json!({"SecurityOpt": ["label=level:s0"]}), 501, "label=level"),
        (json!({"SecurityOpt": ["nosuch"]}), 400, "nosuch"),
        (json!({"AutoRemove": true, "RestartPolicy": {"Name": "always"}}), 400, "--rm"),
        (json!({"RestartPolicy": {"Name": "often"}}), 400, "often"),
        (json!({"Memory": 1}), 400, "6MB"),
        (json!({"LogConfig": {"Type": "splunk"}}), 400, "LogConfig: there is no log driver"),
        (json!({"MemorySwap": 1 << 30}), 400, "needs --memory"),
        (json!({"Binds": ["/a:/b:ro,rw"]}), 400, "either ro or rw"),
        (json!({"Binds": ["/a:b"]}), 400, "must be absolute"),
        (json!({"Binds": ["/a:/{{/../proc"]}), 400, "templates"),
        (json!({"Binds": ["/a:/b"], "Tmpfs": {"/b": ""}}), 400, "duplicate mount point"),
        (json!({"PortBindings": {"80/tcp": [{"HostPort": "70000"}]}}), 400, "70000"),
        (json!({"ExtraHosts": ["db"]}), 400, "--add-host"),
        (json!({"CapAdd": ["nosuch"]}), 400, "CAP_NOSUCH"),
        (json!({"DeviceRequests": [{"Driver": "nvidia", "Count": i64::MAX}]}), 400, "too many"),
    ] {
        let error = with_host(host).unwrap_err();
        assert!(error.status == status && error.message.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn a_domain_name_cannot_add_lines_to_the_hosts_file() {
    assert_eq!(convert(json!({"Domainname": "a.test"})).unwrap().domain.unwrap(), "a.test");
    for name in ["a\n192.0.2.1 b".to_owned(), "a".repeat(DOMAIN_MAX + 1)] {
        assert_eq!(convert(json!({"Domainname": name})).unwrap_err().status, 400);
    }
}
