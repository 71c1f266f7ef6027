//! Tests the data plane engine with thousands of records. At that size it does not compare the
//! whole state in each reconciliation. It plans only what changed, and checks its BPF maps for
//! foreign changes a part at a time.

use std::{net::Ipv4Addr, sync::Arc};

use mesh_ebpf_abi::map;
use mesh_linux::Engine;
use mesh_net_types::{
    ids::ServiceId,
    record::{EndpointRecord, Record, RecordKey},
};

use crate::node::{Node, OVERLAY, endpoint, node};

#[test]
fn steps_find_foreign_changes_of_the_maps_and_not_our_own() {
    Node::new("audit").inside(async |net| {
        let mut config = net.config();
        (config.maps.endpoints, config.encrypt_in_bpf) = (4096, false);
        let (mut engine, mut records) = (Engine::open(config).unwrap(), net.records());
        let remote = records.endpoints.values().find(|it| it.node == node(2)).unwrap().clone();
        for number in 1000..3100_u32 {
            Arc::make_mut(&mut records).insert(Record::Endpoint(EndpointRecord {
                id: endpoint(number.into()),
                address: Ipv4Addr::from_bits((10 << 24) + number).into(),
                service: ServiceId::from_bits(number.into()),
                ..remote.clone()
            }));
        }
        engine.set_records(Arc::clone(&records));
        assert!(engine.round().await.is_converged());
        let finds_damage = |engine: &mut Engine| {
            (0..25).for_each(|_| engine.check_maps());
            engine.is_audit_due()
        };
        assert!(!finds_damage(&mut engine));

        let removed = RecordKey::Endpoint(OVERLAY, endpoint(2000));
        Arc::make_mut(&mut records).remove(removed);
        engine.update_records(records, |_| Some([removed].into()));
        assert_eq!(engine.follow().await.applied.len(), 2, "the endpoint and its address");
        assert!(!finds_damage(&mut engine));

        let [endpoints, tables] = [map::ENDPOINTS, map::MAGLEV].map(|name| net.map(name));
        let (key, value) = endpoints.dump(4096).unwrap().into_iter().max().unwrap();
        for damage in ["deleted", "added", "slot"] {
            match damage {
                "deleted" => endpoints.delete(&key).unwrap(),
                "added" => endpoints.put(&2000_u64.to_ne_bytes(), &value).unwrap(),
                _ => tables.put(&[0; 4], &[0; 8]).unwrap(),
            }
            assert!(finds_damage(&mut engine), "{damage}");
            assert_eq!(engine.round().await.applied.len(), 1, "{damage}");
            assert!(!engine.is_audit_due(), "{damage}");
        }
        assert!(engine.teardown().await.is_converged());
    });
}
