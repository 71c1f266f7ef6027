//! Tests how network policy rules are parsed and printed, and which connections they match.

use std::net::{IpAddr, Ipv6Addr};

use proptest::prelude::*;

use super::*;

fn outbound(text: &str) -> Result<Vec<Rule>, RuleError> {
    parse_rules(text, Direction::Outbound)
}

#[test]
fn each_kind_of_peer_is_read_and_written() {
    let range = |text: &str| RulePeer::Range(text.parse().unwrap());
    let ports = |protocol, first, last| Some(PortRange { protocol, first, last });
    let https = ports(Protocol::Tcp, 443, 443);
    for (text, peer, ports) in [
        ("api", RulePeer::Service("api".into()), None),
        ("service=any:443", RulePeer::Service("any".into()), https),
        ("service=2048", RulePeer::Service("2048".into()), None),
        ("stack=shop:1-65535/udp", RulePeer::Stack("shop".into()), ports(Protocol::Udp, 1, 65535)),
        ("label=example.com/tier", RulePeer::Label("example.com/tier".into(), None), None),
        ("label=tier=a=b:443", RulePeer::Label("tier".into(), Some("a=b".into())), https),
        ("container=box:9/sctp", RulePeer::Container("box".into()), ports(Protocol::Sctp, 9, 9)),
        ("192.0.2.7", range("192.0.2.7/32"), None),
        ("0.0.0.0/0:443", range("0.0.0.0/0"), https),
        ("2001:db8::7", range("2001:db8::7/128"), None),
        ("2001:db8::1:443/128", range("2001:db8::1:443/128"), None),
        ("[2001:db8::/32]:443", range("2001:db8::/32"), https),
        ("*.example.com:443", RulePeer::Name(NamePattern("*.example.com".into())), https),
        ("0.pool.example", RulePeer::Name(NamePattern("0.pool.example".into())), None),
        ("outside:443", RulePeer::Outside, https),
        ("own-node", RulePeer::OwnNode, None),
        ("any", RulePeer::Any, None),
    ] {
        let rule = Rule { peer, ports };
        assert_eq!(rule.to_string(), text);
        assert_eq!(text.parse(), Ok(rule));
    }
}

#[test]
fn layout_and_capitals_do_not_change_the_meaning() {
    for (written, canonical) in [
        ("api:80,db:53/udp", "api:80, db:53/udp"),
        ("api:80\ndb:53/UDP\n", "api:80, db:53/udp"),
        ("\u{feff}  api:80/tcp ,\r\n\r\n\tdb:53-53/udp,\u{a0}", "api:80, db:53/udp"),
        ("api:80 \rdb:53/udp\r   \r", "api:80, db:53/udp"),
        ("None\n", "none"),
        ("ANY:80, Stack=shop, service=api", "any:80, stack=shop, api"),
        ("API.Example.COM.:443", "api.example.com:443"),
        ("[2001:DB8:0::7], 192.0.2.7/32", "2001:db8::7, 192.0.2.7"),
    ] {
        assert_eq!(format_rules(&outbound(written).unwrap()), canonical);
    }
    assert_eq!(" Audit\n".parse(), Ok(Mode::Audit));
}

#[test]
fn an_error_names_the_label_the_rule_and_the_fix() {
    for (rule, fix) in [
        ("none", "whole value"),
        ("api:80 db:5432", "with commas"),
        ("api:80;db:5432", "with commas"),
        ("api: 80", "no space"),
        ("- api:80", "no space"),
        ("443", "`api:80, api:443`"),
        ("53-54/udp", "needs its peer"),
        ("*:80", "`any:80`"),
        ("api:0", "1 to 65535"),
        ("api:65536", "1 to 65535"),
        ("api:+80", "1 to 65535"),
        ("api:http", "1 to 65535"),
        ("api:", "only the peer"),
        ("api:90-80", "`80-90`"),
        ("api:8/icmp", "tcp, udp or sctp"),
        ("api/udp", "NAME:PORT[/PROTOCOL]"),
        ("api:8080:80", "the server listens"),
        ("10.0.0.5/24", "`10.0.0.0/24` for the range, or `10.0.0.5`"),
        ("2001:db8::1/32", "`2001:db8::/32`"),
        ("10.0.0.300", "not an IP address"),
        ("10.0.0.x", "not an IP address"),
        ("010.0.0.1", "not an IP address"),
        ("10.0/16", "not an IP address"),
        ("10.0.0.1-10.0.0.9", "`192.0.2.0/24`"),
        ("10.0.0.0/33", "0 to 32"),
        ("::ffff:192.0.2.7", "as IPv4, `192.0.2.7`"),
        ("2001:db8::/32:443", "`[2001:db8::/32]:443`"),
        ("2001:db8::1:443", "`[2001:db8::1]:443`, or `[2001:db8::1:443]`"),
        ("[2001:db8::]/32", "brackets go around"),
        ("https://example.com", "`example.com:443`"),
        ("api.*.example.com", "`*.example.com`"),
        ("bücher.example", "xn--"),
        ("example..com", "a full name"),
        ("tier=web", "label=KEY=VALUE"),
        ("label=tier==web", "label=KEY=VALUE"),
        ("label=tier!=web", "label=KEY=VALUE"),
        ("stack=", "1 to 63"),
    ] {
        let error = outbound(&format!("cache:6379, {rule}")).unwrap_err().to_string();
        let start = format!("invalid label mesh.allow-to: rule `{rule}`: ");
        assert!(error.starts_with(&start) && error.contains(fix), "{error}");
    }
    let inbound = |text| parse_rules(text, Direction::Inbound).unwrap_err().to_string();
    assert!(
        inbound(" ,\n").starts_with("invalid label mesh.allow-from: it is empty: write `none`")
    );
    assert!(inbound("example.com").contains("only mesh.allow-to takes DNS names"));
    assert!("deny".parse::<Mode>().unwrap_err().contains("is for networks"));
}

#[test]
fn the_first_rule_that_covers_the_peer_and_the_port_decides() {
    let [api, other] = [1, 2].map(Identity::from_bits);
    let rules = outbound("api:80-81, 192.0.2.0/24, *.example.com:443, any:53/udp").unwrap();
    let resolve = |rule: &Rule| ResolvedRule { rule: rule.clone(), workloads: [api].into() };
    let outbound = Some(rules.iter().map(resolve).collect());
    let record = PolicyRecord { outbound, ..PolicyRecord::default() };
    let named = |name| Remote { name: Some(name), ..Remote::default() };
    let in_range = Remote::of_address([192, 0, 2, 7].into());
    for (remote, port, rule) in [
        (Remote::of_workload(api), Some((Protocol::Tcp, 81)), Some(0)),
        (Remote::of_workload(api), Some((Protocol::Tcp, 82)), None),
        (Remote::of_workload(api), Some((Protocol::Udp, 80)), None),
        (Remote::of_workload(api), None, None),
        (Remote::of_workload(other), Some((Protocol::Tcp, 80)), None),
        (Remote::of_workload(other), Some((Protocol::Udp, 53)), Some(3)),
        (in_range, None, Some(1)),
        (in_range, Some((Protocol::Udp, 53)), Some(1)),
        (named("a.b.Example.com."), Some((Protocol::Tcp, 443)), Some(2)),
        (named("example.com"), Some((Protocol::Tcp, 443)), None),
        (named("notexample.com"), Some((Protocol::Tcp, 443)), None),
    ] {
        let expected = rule.map_or(Decision::Forbidden, |at: usize| Decision::Allowed(&rules[at]));
        assert_eq!(record.decide(Direction::Outbound, &remote, port), expected, "{remote:?}");
        assert_eq!(record.decide(Direction::Inbound, &remote, port), Decision::Open);
    }
}

fn any_range() -> impl Strategy<Value = IpNetwork> {
    // Favour zeros and small groups. They give addresses such as `1::2:80`, whose last group can be
    // misread as a port.
    let groups = prop::array::uniform8(prop_oneof![Just(0u16), 0u16..0x500]);
    let address = prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        groups.prop_map(|groups| IpAddr::V6(Ipv6Addr::from(groups))),
    ];
    (address, any::<u8>()).prop_map(|(address, prefix)| {
        let range = IpNetwork::new(address, prefix).unwrap_or_else(|_| address.into());
        IpNetwork::new(range.network(), range.prefix()).unwrap()
    })
}

fn any_rule() -> impl Strategy<Value = Rule> {
    let name = "[a-cA0-9][a-c0-9._-]{0,4}|any|None|outside|own-node";
    let peer = prop_oneof![
        name.prop_map(RulePeer::Service),
        name.prop_map(RulePeer::Stack),
        name.prop_map(RulePeer::Container),
        ("[a-c./]{1,4}", prop::option::of("([a-c][a-c=/]{0,3})?"))
            .prop_map(|(key, value)| RulePeer::Label(key, value)),
        any_range().prop_map(RulePeer::Range),
        "(\\*|[a-c0-9_]{1,3})(\\.[a-c]{2,3}){1,3}".prop_map(|it| RulePeer::Name(NamePattern(it))),
        prop::sample::select(vec![RulePeer::Outside, RulePeer::OwnNode, RulePeer::Any]),
    ];
    let protocol = prop::sample::select(vec![Protocol::Tcp, Protocol::Udp, Protocol::Sctp]);
    let ports = (protocol, 1..=u16::MAX, 0u16..3).prop_map(|(protocol, first, more)| PortRange {
        protocol,
        first,
        last: first.saturating_add(more),
    });
    (peer, prop::option::of(ports)).prop_map(|(peer, ports)| Rule { peer, ports })
}

proptest! {
    #[test]
    fn rules_survive_a_label_and_the_wire(rules in prop::collection::vec(any_rule(), 0..6)) {
        prop_assert_eq!(&outbound(&format_rules(&rules)).unwrap(), &rules);
        let encoded = rmp_serde::to_vec_named(&rules).unwrap();
        prop_assert_eq!(rmp_serde::from_slice::<Vec<Rule>>(&encoded).unwrap(), rules);
    }

    #[test]
    fn any_text_gives_rules_or_one_printable_line(
        text in "(label=|service=|none|udp|::|[a1.:,/*=\\[\\]\\n\\x1b ü-]){0,8}"
    ) {
        match outbound(&text) {
            Ok(rules) => prop_assert_eq!(outbound(&format_rules(&rules)), Ok(rules)),
            Err(error) => prop_assert!(!error.to_string().contains(char::is_control)),
        }
    }
}
