//! Tests valid and invalid calls, without a daemon.

use mesh_types::{Protocol, spec::PortSpec};
use tempfile::TempDir;

use super::*;

/// The environment of an ADD, with the overrides in `overrides`.
fn env(overrides: &[(&'static str, &'static str)]) -> impl Fn(&str) -> Option<String> + use<> {
    let mut all = overrides.to_vec();
    all.extend([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "c1"), ("CNI_IFNAME", "eth0")]);
    all.push(("CNI_NETNS", "/run/netns/c1"));
    move |name| {
        let (_, value) = all.iter().find(|(key, _)| *key == name)?;
        (!value.is_empty()).then(|| (*value).to_owned())
    }
}

/// A configuration with the extra keys in `extra` and a socket path in `dir`.
fn config(dir: &TempDir, extra: Value) -> Value {
    let socket = dir.path().join("mesh.sock");
    let mut config =
        json!({"cniVersion": "1.1.0", "name": "app", "type": "mesh-cni", "socket": socket});
    config.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    config
}

#[test]
fn an_error_has_its_code_and_names_the_bad_input() {
    let dir = TempDir::new().unwrap();
    let mapping = |key: &str, value: &str| json!({"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, key: value}]}});
    let add = ("CNI_COMMAND", "ADD");
    for (variable, extra, code, expected) in [
        (add, json!({"cniVersion": "0.2.0"}), 1, "\"0.2.0\""),
        (add, json!({"cniVersion": null}), 1, "use 0.3.1, 0.4.0, 1.0.0, 1.1.0"),
        (("CNI_COMMAND", "GC"), json!({"cniVersion": "1.0.0"}), 1, "use 1.1.0"),
        (("CNI_COMMAND", "CHECK"), json!({"cniVersion": "0.3.1"}), 1, "use 0.4.0"),
        (add, json!({"bridge": "br0"}), 2, "\"bridge\": \"br0\""),
        (add, json!({"ipam": {"type": "dhcp"}}), 2, "the cluster leases"),
        (add, json!({"runtimeConfig": {"mac": "03:00:00:00:00:01"}}), 7, "first byte"),
        (add, json!({"runtimeConfig": {"bandwidth": {"egressRate": 1}}}), 2, "bandwidth"),
        (add, json!({"bandwidth": {"ingressBurst": 80_000}}), 2, "ingressBurst"),
        (add, json!({"runtimeConfig": {"bandwidth": {"EgressBurst": 1}}}), 2, "egressBurst"),
        (add, json!({"bandwidth": {"egressBurst": i32::MAX}}), 11, "meshd does not answer"),
        (add, json!({"bandwidth": {"ingressRate": 499_000}}), 2, "ingressRate"),
        (add, json!({"runtimeConfig": {"ips": ["10.0.0.2", "10.0.0.3"]}}), 2, "one address"),
        (add, mapping("protocol", "dccp"), 2, "dccp"),
        (add, mapping("protocol", "SCTP"), 11, "meshd does not answer"),
        (add, mapping("hostIP", "eth1"), 2, "give an address"),
        (add, mapping("hostIP", "fe80::1"), 2, "link-local"),
        (("CNI_ARGS", "MAC=02:00:00:00:00"), json!({}), 4, "MAC in CNI_ARGS"),
        (("CNI_ARGS", "COLOUR=red"), json!({}), 4, "COLOUR"),
        (("CNI_ARGS", "word"), json!({}), 4, "KEY=VALUE"),
        (("CNI_COMMAND", "PUT"), json!({}), 4, "CNI_COMMAND=PUT"),
        (("CNI_NETNS", ""), json!({}), 4, "CNI_NETNS"),
        (("CNI_CONTAINERID", "../c"), json!({}), 4, "CNI_CONTAINERID"),
        (("CNI_IFNAME", "sixteen-letters!"), json!({}), 4, "CNI_IFNAME"),
        (add, json!({"name": "a b"}), 7, "\"name\""),
        (add, json!({"service": 5}), 7, "\"service\""),
        (add, json!({"dns": {"nameservers": ["nowhere"]}}), 7, "\"dns\""),
        (("CNI_COMMAND", "CHECK"), json!({}), 7, "prevResult"),
        (("CNI_COMMAND", "GC"), json!({}), 7, "valid-attachments"),
        (add, json!({"ipam": {}}), 11, "meshd does not answer"),
        (("CNI_COMMAND", "STATUS"), json!({}), 50, "meshd does not answer"),
    ] {
        let input = config(&dir, extra).to_string();
        let error = handle_call(&env(&[variable]), input.as_bytes()).unwrap_err();
        assert!(
            error["code"] == code && error["msg"].as_str().unwrap().contains(expected),
            "{error}"
        );
    }
    for input in ["", "[]", "{"] {
        assert_eq!(handle_call(&env(&[]), input.as_bytes()).unwrap_err()["code"], 6);
    }
    assert_eq!(handle_call(&env(&[]), io::repeat(b' ')).unwrap_err()["code"], 7);
    let versions = handle_call(&env(&[("CNI_COMMAND", "VERSION")]), &b"{\"cniVersion\":\"9\"}"[..]);
    assert_eq!(versions, Ok(Some(json!({"cniVersion": "9", "supportedVersions": VERSIONS}))));
}

#[test]
fn capabilities_and_arguments_make_the_request() {
    let dir = TempDir::new().unwrap();
    let extra = json!({"service": "other", "dns": {"nameservers": ["192.0.2.1"]}, "runtimeConfig": {
        "ips": ["fd00::9", "10.0.1.9/24"],
        "mac": "AA:00:00:00:00:01",
        "aliases": {"app": ["a"], "db": ["b"]},
        "dns": {"Servers": ["192.0.2.53"], "Searches": null, "Options": null},
        "portMappings": [{"HostPort": 53, "ContainerPort": 5353, "Protocol": "UDP", "HostIP": ""},
            {"hostPort": 81, "containerPort": 80, "hostIP": "0.0.0.0"}],
    }});
    let args = ("CNI_ARGS", "IgnoreUnknown=1;X=y;K8S_POD_NAME=pod;MESH_SERVICE=web;IP=10.0.1.8");
    let call = Call::read(&env(&[args]), &config(&dir, extra)).unwrap();
    let Verb::Add { request, .. } = call.verb else { panic!("{call:?}") };
    let expected = mesh_api::Attach {
        key: request.key.clone(),
        netns: "/run/netns/c1".into(),
        name: "pod".into(),
        aliases: vec!["a".into()],
        address: Some("10.0.1.9/24".into()),
        address6: Some("fd00::9".into()),
        mac: Some("aa:00:00:00:00:01".into()),
        service: Some("web".into()),
        ports: vec![
            PortSpec { protocol: Protocol::Udp, target: 5353, published: 53 },
            PortSpec { protocol: Protocol::Tcp, target: 80, published: 81 },
        ],
        bindings: "0.0.0.0:81/tcp".parse().unwrap(),
        dns_servers: vec!["192.0.2.53".parse().unwrap()],
    };
    assert_eq!(*request, expected);
}

/// Returns a `runtimeConfig` that publishes host port 81 on each of `addresses`.
fn mapped_on(addresses: &[&str]) -> Value {
    let mapping = |ip: &&str| json!({"hostPort": 81, "containerPort": 80, "hostIP": ip});
    let mappings: Vec<Value> = addresses.iter().map(mapping).collect();
    json!({"runtimeConfig": {"portMappings": mappings}})
}

#[test]
fn a_port_is_bound_to_the_addresses_of_its_mappings() {
    let dir = TempDir::new().unwrap();
    for (addresses, expected) in [
        (["127.0.0.1", "::1"], "127.0.0.1:81/tcp,[::1]:81/tcp"),
        (["::", "::ffff:192.0.2.1"], "[::]:81/tcp,192.0.2.1:81/tcp"),
        (["127.0.0.1", ""], ""),
    ] {
        let call = Call::read(&env(&[]), &config(&dir, mapped_on(&addresses))).unwrap();
        let Verb::Add { request, .. } = call.verb else { panic!("{call:?}") };
        assert_eq!(request.bindings.to_string(), expected);
    }
}

#[test]
fn a_result_follows_its_version_and_extends_the_previous_result() {
    let key = AttachmentKey { interface: "eth0".into(), ..AttachmentKey::default() };
    let address = "10.0.1.9/24".to_owned();
    let attached = Attached { key, address, mtu: 1450, ..Attached::default() };
    let prev_result = json!({"interfaces": [{"name": "lo"}], "ips": [{"address": "127.0.0.1/8"}],
        "routes": [{"dst": "192.0.2.0/24"}], "dns": {"search": ["example"]}});
    let prev_result = prev_result.as_object().unwrap();
    assert_eq!(result::check(prev_result, &attached).unwrap_err().code, Code::Conflict);
    for version in VERSIONS {
        let output =
            result::for_add(version, prev_result.clone(), &attached, &call::Dns::default());
        assert_eq!(
            (&output["cniVersion"], &output["routes"]),
            (&json!(version), &prev_result["routes"])
        );
        assert_eq!(output["ips"][1]["interface"], 1);
        assert_eq!(output["ips"][1]["version"] == "4", version.starts_with('0'));
        assert_eq!(output["interfaces"][1]["mtu"] == 1450, version == "1.1.0");
        let dns =
            json!({"nameservers": ["127.0.0.11"], "search": ["example"], "options": ["ndots:0"]});
        assert_eq!(output["dns"], dns);
        assert_eq!(result::check(output.as_object().unwrap(), &attached), Ok(()));
    }
}

#[test]
fn a_result_has_both_families() {
    let attached = Attached {
        address: "10.0.1.9/24".into(),
        address6: Some("fd00::9/64".into()),
        ..Attached::default()
    };
    let mut output = result::for_add("0.4.0", Default::default(), &attached, &call::Dns::default());
    let expected = json!([
        {"version": "4", "address": "10.0.1.9/24", "interface": 0},
        {"version": "6", "address": "fd00::9/64", "interface": 0},
    ]);
    assert_eq!(output["ips"], expected);
    assert_eq!(output.get("routes"), None);
    assert_eq!(result::check(output.as_object().unwrap(), &attached), Ok(()));
    output["ips"].as_array_mut().unwrap().pop();
    let failure = result::check(output.as_object().unwrap(), &attached).unwrap_err();
    assert!(failure.message.contains("fd00::9/64"), "{failure:?}");
}

#[test]
fn a_del_is_queued_while_the_daemon_is_down() {
    let dir = TempDir::new().unwrap();
    let input = config(&dir, json!({"bridge": "br0"})).to_string();
    for container in ["c1", "c1", "../c2"] {
        let del = env(&[("CNI_COMMAND", "DEL"), ("CNI_NETNS", ""), ("CNI_CONTAINERID", container)]);
        assert_eq!(handle_call(&del, input.as_bytes()), Ok(None));
    }
    let queued =
        std::fs::read_dir(mesh_api::pending_detaches(&dir.path().join("mesh.sock"))).unwrap();
    let queued: Vec<_> = queued.map(|file| file.unwrap().file_name()).collect();
    assert_eq!(queued, ["app+c1+eth0.json"]);
}
