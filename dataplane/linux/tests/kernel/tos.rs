//! ECN and DSCP on clear networks.

use mesh_ebpf_abi::Counter;

use crate::{
    cluster::{Cluster, Encryption, Mode},
    host::{eventually, sh, timeout},
    nics::use_wires,
};

/// Replaces a namespace's rules with these, for the packets that arrive at a link.
fn filter(netns: &str, link: &str, rules: &str) {
    let chain = format!("type filter hook ingress device {link} priority 0; {rules};");
    sh(&format!(
        "ip netns exec {netns} nft 'flush ruleset; table netdev t {{ chain c {{ {chain} }}; }}'"
    ));
}

/// Whether the `counter` of [`filter`] has seen a packet.
fn has_counted(netns: &str) -> bool {
    !sh(&format!("ip netns exec {netns} nft list ruleset")).contains("counter packets 0 ")
}

#[test]
fn congestion_marks_come_in_and_dscp_goes_out_on_request() {
    let over_v6 = Mode { encryption: Encryption::NoneV6, ..Mode::default() };
    // nft 1.0.6 ignores `ip6 ecn set`, so the first two bytes of the header are written whole.
    for (name, mode, ip, mark) in [
        ("tos", Mode::default(), "ip", "ip ecn set ce"),
        ("tos-dev", Mode { via_device: true, ..Mode::default() }, "ip", "ip ecn set ce"),
        ("tos6", over_v6, "ip6", "@nh,0,16 set 0x6030"),
    ] {
        let mut cluster = Cluster::new(name, &[mode, Mode { via_device: false, ..mode }]);
        cluster.add_task("c", 1, 1, false);
        cluster.add_task("a", 2, 2, false);
        cluster.settle();
        use_wires(&cluster, 2);
        let (a, c, router) = (cluster.task("a"), cluster.task("c"), cluster.netns("router"));
        let ping = format!("ip netns exec {} ping -c1 {}", c.netns, a.address);
        for copies in [false, true] {
            filter(
                &router,
                "p1",
                &format!(
                    "udp dport 4789 {ip} dscp ef counter; udp dport 4789 {ip} ecn ect0 {mark}"
                ),
            );
            filter(&a.netns, "eth0", "ip ecn ce ip dscp ef counter");
            if copies {
                cluster.copy_dscp(1);
                cluster.settle();
            }
            sh(&format!("{ping} -W{} -Q 0xba", timeout().as_secs()));
            assert_eq!((has_counted(&router), has_counted(&a.netns)), (copies, true), "{name}");
        }
        filter(&router, "p1", &format!("udp dport 4789 {mark}"));
        sh(&format!("! {ping} -W0.1"));
        eventually("a packet without ECN is dropped", || {
            cluster.counted(2, Counter::DropCongested) == 1
        });
    }
}
