//! Weighs a service's backends so that its canary gets its share, however many tasks it has.

use mesh_net_types::balance::{Algorithm, Weight};

use crate::service::{Backend, BackendState};

/// The algorithm to use while a canary runs. Round-robin would ignore the weights, and
/// least-connections would favour a version whose connections fail at once.
pub(crate) fn algorithm(chosen: Algorithm) -> Algorithm {
    match chosen {
        Algorithm::RoundRobin | Algorithm::LeastConnections => Algorithm::Weighted,
        other => other,
    }
}

/// Gives `percent` of the weight to `canary`, and keeps the proportions within each version. If one
/// version has no active backend, the other takes all, except that a canary at 0 % takes nothing.
pub(crate) fn weigh(stable: &mut [Backend], canary: &mut [Backend], percent: u8) {
    let is_active = |it: &Backend| it.state == BackendState::Active;
    let percent = if canary.iter().any(is_active) { percent.min(100) } else { 0 };
    let mut shares = Vec::new();
    for (version, percent) in [(stable, 100 - percent), (canary, percent)] {
        let active = Vec::from_iter(version.iter_mut().filter(|it| is_active(it)));
        let total: u64 = active.iter().map(|it| u64::from(it.weight.get())).sum();
        let share = |it: &Backend| (u64::from(percent) << 32) * u64::from(it.weight.get()) / total;
        shares.extend(active.into_iter().map(|it| (share(it), it)));
    }
    let most = shares.iter().map(|(share, _)| *share).max().unwrap_or(0).max(1);
    // Each backend passes its rounding error on, because equal errors of many would add up.
    let mut rest = most / 2;
    for (share, backend) in shares {
        rest += share * u64::from(Weight::MAX.get());
        let weight = rest / most;
        rest %= most;
        if weight == 0 {
            backend.state = BackendState::Draining;
        }
        backend.weight = Weight::try_from(weight as u16).unwrap_or(Weight::ONE);
    }
}

#[cfg(test)]
mod tests {
    use mesh_net_types::EndpointId;
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::maglev;

    /// The canary's percentage of the slots of a Maglev table, if the table has any.
    fn share(stable: u64, canary: u64, percent: u8) -> Option<f64> {
        let backend = |id| Backend {
            endpoint: EndpointId::new(id).unwrap(),
            address: [10, 0, 0, 2].into(),
            weight: Weight::ONE,
            state: BackendState::Active,
        };
        let mut all = Vec::from_iter((1..=stable + canary).map(backend));
        let (old, new) = all.split_at_mut(stable as usize);
        weigh(old, new, percent);
        let active = all.iter().filter(|it| it.state == BackendState::Active);
        let table = maglev::table(&Vec::from_iter(active.map(|it| (it.endpoint, it.weight))), 7);
        let slots = table.iter().filter(|id| id.get() > stable).count();
        (!table.is_empty()).then(|| slots as f64 * 100.0 / table.len() as f64)
    }

    #[test]
    fn a_missing_version_gives_its_share_away_but_not_to_a_canary_at_zero() {
        assert_eq!([share(3, 0, 100), share(3, 3, 0)], [Some(0.0); 2]);
        assert_eq!([share(0, 1, 10), share(3, 3, 100)], [Some(100.0); 2]);
        assert_eq!(share(0, 3, 0), None);
    }

    #[test]
    fn the_share_holds_at_the_extremes() {
        for (stable, canary) in [1, 3, 26, 29].into_iter().flat_map(|n| [(n, 1), (n, 2), (n, 7)]) {
            for percent in [1, 10, 37, 50, 96, 99] {
                let share = share(stable, canary, percent).unwrap();
                assert!((share - f64::from(percent)).abs() < 0.95, "{stable}, {canary}: {share}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_share_does_not_depend_on_the_replicas(
            stable in 1u64..30, canary in 1u64..8, percent in 1u8..100,
        ) {
            let share = share(stable, canary, percent).unwrap();
            prop_assert!((share - f64::from(percent)).abs() < 0.95, "{share}");
        }
    }
}
