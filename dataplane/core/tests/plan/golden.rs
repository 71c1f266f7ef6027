//! The exact operations that typical changes produce.

use mesh_dataplane::Answers;

use super::*;

fn text(ops: &[Op]) -> String {
    ops.iter().map(|op| format!("{op}\n")).collect()
}

/// The complete plan, in order, from an empty kernel to a node with one task.
#[test]
fn golden_first_start() {
    assert_eq!(text(&plan(&small().desired(), &Observed::default()).ops), FIRST_START);
}

/// The plans for everyday changes in a cluster.
#[test]
fn golden_changes() {
    let before = small();
    let mut model = Model::default();
    model.bring_to(&before.desired());
    let diff = |change: &dyn Fn(&mut World)| {
        let mut after = before.clone();
        change(&mut after);
        text(&plan(&after.desired(), &model.0).ops)
    };
    assert_eq!(diff(&|_| {}), "");
    assert_eq!(
        diff(&|world| {
            world.endpoints.insert(5, (2, 1, 2));
        }),
        "create ENDPOINTS[5]\ncreate MAGLEV[502..]\nchange SERVICES[0]\n\
         create ADDRESSES[5000, 10.0.0.5]\n"
    );
    assert_eq!(
        diff(&|world| {
            world.endpoints.insert(3, (2, 1, 1));
        }),
        "change ENDPOINTS[3]\ncreate MAGLEV[502..]\nchange SERVICES[0]\n"
    );
    assert_eq!(
        diff(&|world| {
            world.endpoints.remove(&3);
        }),
        "create MAGLEV[502..]\nchange SERVICES[0]\ndelete ADDRESSES[5000, 10.0.0.3]\n\
         delete ENDPOINTS[3]\n"
    );
    assert_eq!(
        diff(&|world| {
            world.attached.clear();
            world.endpoints.retain(|id, _| *id > 2);
        }),
        DETACHED
    );
    assert_eq!(diff(&|world| world.encrypted_link = tap()), TAP);
    assert_eq!(diff(&|world| world.encrypted_link = Some(EncryptedLinkKind::Vxlan)), DEVICE);
    // Encrypting the ingress network updates all its endpoints, so no traffic stays in the clear.
    assert_eq!(
        diff(&|world| world.encrypted.1 = true),
        "change link mv0000000002\nchange CONFIG\nchange ENDPOINTS[2]\nchange ENDPOINTS[4]\n\
         change PORTS[mv0000000002]\n"
    );
    // A host program had bound the port before it was published. Only the port's `PUBLISHED` entry
    // may change.
    assert_eq!(
        diff(&|world| {
            let sshd = (Answers::Nowhere, "sshd".to_owned());
            world.programs.insert(((Protocol::Tcp, 8001), Family::V4), sshd);
        }),
        "change PUBLISHED[8001/tcp]\n"
    );
    assert_eq!(
        diff(&|world| world.mtu = 9000),
        "change link mesh-vxlan\nchange link mv0000000001\nchange link mv0000000002\n\
         change CONFIG\nchange PORTS[mv0000000001]\nchange PORTS[mv0000000002]\n"
    );
}

/// A veth pair was deleted by hand. The plan must remove its `PORTS` entry before a new link can
/// reuse the interface index.
#[test]
fn golden_vanished_link() {
    let want = small().desired();
    let mut model = Model::default();
    model.bring_to(&want);
    model.0.objects.remove(&Key::Veth(endpoint(1)));
    model.remove_link_dependents(endpoint(1));
    assert_eq!(text(&plan(&want, &model.0).ops), VANISHED);
}

const FIRST_START: &str = "\
create nft table ip mesh
create sysctl net/ipv4/conf/eth0/forwarding
create sysctl net/ipv4/conf/lo/accept_local
create sysctl net/ipv4/conf/lo/route_localnet
create sysctl net/ipv4/conf/all/rp_filter in netns:[100]
create link mesh-vxlan
create link mv0000000001
create link mv0000000002
create link lo in netns:[100]
create sysctl net/ipv4/conf/mv0000000001/rp_filter
create sysctl net/ipv6/conf/mv0000000001/disable_ipv6
create sysctl net/ipv4/conf/mv0000000002/forwarding
create sysctl net/ipv4/conf/mv0000000002/rp_filter
create sysctl net/ipv6/conf/mv0000000002/disable_ipv6
create sysctl net/ipv4/conf/eth1/accept_local in netns:[100]
create sysctl net/ipv4/conf/eth1/rp_filter in netns:[100]
create sysctl net/ipv6/conf/eth1/accept_ra in netns:[100]
create sysctl net/ipv6/conf/eth1/disable_ipv6 in netns:[100]
create sysctl net/ipv4/conf/gw0/rp_filter in netns:[100]
create sysctl net/ipv6/conf/gw0/accept_ra in netns:[100]
create sysctl net/ipv6/conf/gw0/disable_ipv6 in netns:[100]
create address 10.0.0.1/16 of endpoint 1
create address 10.255.0.2/16 of endpoint 2
create default route in netns:[100]
create reply route in netns:[100]
create rule from 10.255.0.2 to 10.0.0.0/16 in netns:[100]
create rule from 10.255.0.2 to 10.255.0.0/16 in netns:[100]
create route to 10.255.0.2
create neighbour 10.255.0.2 on mv0000000002
create NODES[1]
create NODES[2]
create VTEPS[192.0.2.1]
create VTEPS[192.0.2.2]
create LOCAL_ADDRS[192.0.2.1]
create POLICY_NETNS[mv0000000001]
create CONFIG
create ENDPOINTS[1]
create ENDPOINTS[2]
create ENDPOINTS[3]
create ENDPOINTS[4]
create PORTS[mv0000000001]
create PORTS[mv0000000002]
create MAGLEV[0..]
create MAGLEV[251..]
create SERVICES[0]
create SERVICES[1]
create ADDRESSES[4096, 10.255.0.2]
create ADDRESSES[4096, 10.255.255.254]
create ADDRESSES[5000, 10.0.0.1]
create ADDRESSES[5000, 10.0.0.3]
create ADDRESSES[5000, 10.0.200.1]
create ADDRESSES[5000, 10.0.255.254]
create PUBLISHED[8001/tcp]
create program from_task on mv0000000001
create program from_task on mv0000000002
create program from_uplink
create program from_uplink on link 3
create program from_bare on link 4
create program from_vxlan
create program task_lo in netns:[100]
create program host_lo
create program to_uplink
create program to_uplink on link 3
create program to_bare on link 4
";
const TAP: &str = "\
create sysctl net/ipv6/conf/tap0/disable_ipv6
change CONFIG
create program from_sealed
create program to_tap on link 9
";
const DEVICE: &str = "\
create link mesh-esp
change CONFIG
create program from_sealed
create program to_sealed
";
const DETACHED: &str = "\
create MAGLEV[502..]
create MAGLEV[503..]
change SERVICES[0]
change SERVICES[1]
delete ADDRESSES[4096, 10.255.0.2]
delete ADDRESSES[5000, 10.0.0.1]
delete PORTS[mv0000000001]
delete PORTS[mv0000000002]
delete ENDPOINTS[1]
delete ENDPOINTS[2]
delete POLICY_NETNS[mv0000000001]
delete rule from 10.255.0.2 to 10.0.0.0/16 in netns:[100]
delete rule from 10.255.0.2 to 10.255.0.0/16 in netns:[100]
delete link mv0000000001
delete link mv0000000002
delete program from_task on mv0000000001
delete program from_task on mv0000000002
delete program task_lo in netns:[100]
";
const VANISHED: &str = "\
delete PORTS[1001]
delete POLICY_NETNS[1001]
create link mv0000000001
create sysctl net/ipv4/conf/mv0000000001/rp_filter
create sysctl net/ipv6/conf/mv0000000001/disable_ipv6
create sysctl net/ipv4/conf/eth1/accept_local in netns:[100]
create sysctl net/ipv4/conf/eth1/rp_filter in netns:[100]
create sysctl net/ipv6/conf/eth1/accept_ra in netns:[100]
create sysctl net/ipv6/conf/eth1/disable_ipv6 in netns:[100]
create address 10.0.0.1/16 of endpoint 1
create POLICY_NETNS[mv0000000001]
change ENDPOINTS[1]
create PORTS[mv0000000001]
change program from_task on mv0000000001
";
