//! A model of the kernel, to which tests apply plans.

use super::*;

/// The kernel, as far as plans can observe it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Model(pub(crate) Observed);

impl Model {
    pub(crate) fn apply(&mut self, op: &Op) {
        match op {
            Op::Put { key: Key::Table(offset), value: Value::Table(table), .. } => {
                let (start, end) = (*offset as usize, *offset as usize + table.len());
                if self.0.maglev.len() < end {
                    self.0.maglev.resize(end, 0);
                }
                for (slot, id) in self.0.maglev[start..end].iter_mut().zip(table.iter()) {
                    *slot = id.bits();
                }
            }
            Op::Put { key, value, .. } => {
                if let Key::Hook(Hook::FromTask(id)) | Key::Address(id, _) = key {
                    assert!(self.0.objects.contains_key(&Key::Veth(*id)), "{op}: no link");
                }
                self.0.objects.insert(key.clone(), value.clone());
            }
            Op::Delete { key, .. } => {
                self.0.objects.remove(key);
                if let Key::Veth(id) = key {
                    self.remove_link_dependents(*id);
                }
            }
        }
    }

    /// Simulates the deletion of an endpoint's veth. Objects that the kernel deletes with it, such
    /// as routes, are removed. BPF map entries remain, but now refer to an interface index that no
    /// longer exists.
    pub(crate) fn remove_link_dependents(&mut self, id: EndpointId) {
        let stale = LinkRef::Index(1000 + u32::try_from(id.get()).unwrap());
        let old = std::mem::take(&mut self.0.objects);
        for (key, mut value) in old {
            let key = match key {
                Key::Port(LinkRef::Veth(owner)) if owner == id => Key::Port(stale),
                Key::PolicyNetns(LinkRef::Veth(owner)) if owner == id => Key::PolicyNetns(stale),
                Key::Hook(_) => key,
                key if key.veth() == Some(id) => continue,
                key => key,
            };
            match &mut value {
                Value::Route(route) if route.endpoint == id => continue,
                Value::HostRoute(LinkRef::Veth(owner)) if *owner == id => continue,
                Value::Endpoint(entry) if entry.link == Some(LinkRef::Veth(id)) => {
                    entry.link = Some(stale);
                }
                Value::Hook(program) if *program == Program::Current(LinkRef::Veth(id)) => {
                    *program = Program::Stale;
                }
                _ => {}
            }
            self.0.objects.insert(key, value);
        }
    }

    pub(crate) fn table_of(&self, index: u32) -> Option<&[u64]> {
        let Some(Value::Service(entry)) = self.0.objects.get(&Key::Service(index)) else {
            return None;
        };
        self.0.maglev.get(entry.offset as usize..(entry.offset + entry.len) as usize)
    }

    /// Asserts that no map entry would lead a packet to a missing object. `after` is the operation
    /// that was just applied.
    pub(crate) fn check_references(&self, after: &Op) {
        for (key, value) in &self.0.objects {
            match value {
                Value::MapAddress(AddressUse::Vip(index))
                | Value::Published { service: index, .. } => {
                    let table = self.table_of(*index);
                    let table = table.unwrap_or_else(|| panic!("after {after}: {key} is dangling"));
                    for id in table {
                        let backend = Key::Endpoint(endpoint(id % (1 << Slot::WEIGHT_SHIFT)));
                        assert!(self.0.objects.contains_key(&backend), "after {after}: {key}");
                    }
                }
                Value::Port(port) => {
                    let netns = Key::PolicyNetns(LinkRef::Veth(port.endpoint));
                    assert!(!port.filtered || self.0.objects.contains_key(&netns), "after {after}");
                    let own = Key::Endpoint(port.endpoint);
                    assert!(self.0.objects.contains_key(&own), "after {after}: {key}");
                }
                _ => {}
            }
        }
    }

    pub(crate) fn assert_matches(&self, want: &Desired) {
        for (key, value) in &want.objects {
            assert_eq!(self.0.objects.get(key), Some(value), "{key}");
        }
        let mut slices: Vec<(u32, u32)> = Vec::new();
        for service in &want.services {
            let indexes: BTreeSet<u32> = service.keys.keys().map(|key| self.index(*key)).collect();
            assert_eq!(indexes.len(), 1, "one index for {}", service.name);
            let index = *indexes.first().unwrap();
            let table: Vec<u64> = table(service);
            assert_eq!(self.table_of(index), Some(&table[..]), "{}", service.name);
            if let Value::Service(entry) = &self.0.objects[&Key::Service(index)]
                && entry.len > 0
            {
                slices.push((entry.offset, entry.offset + entry.len));
            }
        }
        slices.sort_unstable();
        assert!(slices.windows(2).all(|pair| pair[0].1 <= pair[1].0), "overlap: {slices:?}");
        let rest = plan(want, &self.0);
        assert!(rest.ops.is_empty(), "left to do: {:?}", rest.ops);
    }

    pub(crate) fn index(&self, key: SlotKey) -> u32 {
        let key = match key {
            SlotKey::Vip(vni, address) => Key::MapAddress(vni, address),
            SlotKey::Published(protocol, port) => Key::Published(protocol, port),
            SlotKey::Shared(protocol, port, at) => Key::SharedPort(protocol, port, at),
        };
        match self.0.objects.get(&key) {
            Some(Value::MapAddress(AddressUse::Vip(index))) => *index,
            Some(Value::Published { service, .. }) => *service,
            other => panic!("{key}: {other:?}"),
        }
    }

    pub(crate) fn bring_to(&mut self, want: &Desired) {
        let plan = plan(want, &self.0);
        assert!(plan.refusals.is_empty());
        for op in &plan.ops {
            self.apply(op);
        }
    }
}
