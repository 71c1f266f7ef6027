//! The rule, on histories of one minute in which `w1` has a fault.

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 10));

fn seconds(span: Range<u64>) -> Range<Duration> {
    Duration::from_secs(span.start)..Duration::from_secs(span.end)
}

fn silent(span: Range<u64>) -> Verdict {
    Verdict::Silent(Duration::from_secs(span.start), Duration::from_secs(span.end))
}

fn nodes(names: &str) -> Nodes {
    names.split_whitespace().map(str::to_owned).collect()
}

fn answer(service: &str) -> Event {
    Event::Answered { service: service.to_owned(), node: "w1".to_owned() }
}

fn through(ends: &str) -> Subject {
    Subject { service: "shop", ends: nodes(ends), ..Subject::default() }
}

fn warning(kind: &str, about: &str) -> Warning {
    Warning { kind: kind.to_owned(), nodes: nodes(about), ..Warning::default() }
}

fn showing(warning: &Warning, span: Range<u64>) -> Round {
    let status = |second| Status {
        at: Duration::from_secs(second),
        warnings: Some(vec![warning.clone()]),
        ..Status::default()
    };
    let statuses = span.map(status).collect();
    Round { now: Duration::from_secs(60), faulty: nodes("w1"), statuses, ..Round::default() }
}

fn away(span: Range<u64>) -> Round {
    showing(&warning("node_away", "w1"), span)
}

/// The verdict on a client that sees `event` during `span`, and is served otherwise.
fn seeing(event: &Event, span: Range<u64>, subject: &Subject, round: &Round) -> Verdict {
    let history = Vec::from_iter((0..round.now.as_secs()).map(|second| {
        let seen = if span.contains(&second) { event.clone() } else { answer("shop") };
        (Duration::from_secs(second), seen)
    }));
    evaluate(subject, &history, &seconds(0..60), round)
}

fn outage(span: Range<u64>, round: &Round) -> Verdict {
    seeing(&Event::Asked, span, &through("m1 w1"), round)
}

fn is_excused(subject: &Subject, round: &Round) -> bool {
    seeing(&Event::Asked, 10..40, subject, round) == Verdict::Excused
}

#[test]
fn both_deadlines_are_exact() {
    assert_eq!(outage(10..15, &away(0..0)), Verdict::Served);
    assert_eq!(outage(10..16, &away(0..0)), silent(10..16));
    assert_eq!(outage(10..40, &away(25..40)), Verdict::Excused);
    assert_eq!(outage(10..40, &away(26..40)), silent(10..40));
    assert_eq!(outage(45..60, &away(0..0)), Verdict::Pending);
    assert_eq!(outage(44..60, &away(0..0)), silent(44..60));
}

#[test]
fn a_warning_excuses_only_while_it_is_shown() {
    assert_eq!(outage(10..40, &away(0..9)), silent(10..40));
    assert_eq!(outage(10..40, &away(12..21)), silent(20..40));
}

#[test]
fn a_heal_excuses_only_what_it_cuts_short() {
    let round = Round { heal: Some(seconds(20..22)), ..away(0..0) };

    assert_eq!(outage(10..27, &round), Verdict::Excused);
    assert_eq!(outage(10..28, &round), silent(22..28));
    assert_eq!(outage(4..22, &round), silent(4..22));
    assert_eq!(outage(10..18, &round), silent(10..18));
}

#[test]
fn a_warning_must_name_a_cause_on_a_faulty_node_of_the_path() {
    let of = |name: &str| Warning { service: Some(name.into()), ..warning("tasks_missing", "w1") };
    let saying = |text: &str| Warning { text: text.into(), nodes: nodes(""), ..of("shop") };

    for (ends, shown, expected) in [
        ("m1 w1", warning("path_silent", "m1 m2 w1"), true),
        ("m1 m2", warning("path_silent", "m1 m2 w1"), false),
        ("m1 w1", warning("node_away", "m1"), false),
        ("m1 w1", warning("clock", "w1"), false),
        ("m1 w1", of("shop"), true),
        ("m1 w1", saying("lost (on w1); see"), true),
        ("m1 w1", saying("lost (on w12); see"), false),
        ("m1 w1", of("blog"), false),
        ("m1 m2", of("shop"), false),
    ] {
        let round = showing(&shown, 0..60);
        assert_eq!(is_excused(&through(ends), &round), expected, "{ends}: {shown:?}");
    }
}

#[test]
fn a_backend_is_no_excuse_if_another_could_serve() {
    let balanced = |backends| Subject { backends: nodes(backends), ..through("m1") };

    assert!(!is_excused(&balanced("w1 w2"), &away(0..60)));
    assert!(is_excused(&balanced("w1"), &away(0..60)));
    assert!(is_excused(&Subject { is_sticky: true, ..balanced("w1 w2") }, &away(0..60)));
}

#[test]
fn a_floating_address_is_excused_by_its_name_or_its_only_holder() {
    let subject = Subject { floating: Some(ADDRESS), ..through("") };

    for (holders, expected) in [("w1", true), ("w1 w2", false), ("w2", false), ("", false)] {
        let mut round = away(0..60);
        for status in &mut round.statuses {
            status.holders.insert(ADDRESS, nodes(holders));
        }
        assert_eq!(is_excused(&subject, &round), expected, "{holders}");
    }

    for (text, expected) in [("none holds 192.0.2.10; see", true), ("192.0.2.100", false)] {
        let shown = Warning { text: text.to_owned(), ..warning("floating_address", "") };
        assert_eq!(is_excused(&subject, &showing(&shown, 0..60)), expected, "{text}");
    }
}

#[test]
fn a_lossy_holder_that_is_named_after_the_move_excuses_the_time_before_it() {
    let subject = Subject { floating: Some(ADDRESS), ..through("m2") };

    let verdict = |lossy: &str, held_from: u64, named_from: u64, outage: Range<u64>| {
        let mut round = showing(&warning("path_loss", "w1"), 0..60);
        round.lossy = nodes(lossy);

        for (second, status) in (0..).zip(&mut round.statuses) {
            let holder = if (held_from..=15).contains(&second) { "w1" } else { "w2" };
            status.holders.insert(ADDRESS, nodes(holder));

            if second < named_from {
                status.warnings = Some(Vec::new());
            }
        }
        seeing(&Event::Asked, outage, &subject, &round)
    };

    assert_eq!(verdict("w1", 0, 25, 10..20), Verdict::Excused);
    assert_eq!(verdict("w1", 0, 25, 10..21), silent(15..21), "the new holder must serve");
    assert_eq!(verdict("w1", 0, 26, 10..20), silent(10..20), "the warning is too late");
    assert_eq!(verdict("", 0, 25, 10..20), silent(10..20), "another fault must move it sooner");
    assert_eq!(verdict("w1", 15, 25, 10..20), silent(10..20), "it began with a sound holder");
}

#[test]
fn a_lost_quorum_excuses_only_if_the_faults_account_for_it() {
    let mut round = away(0..60);
    for status in &mut round.statuses {
        status.warnings = None;
    }
    assert!(!is_excused(&through("w1"), &round));

    round.may_lose_quorum = true;
    assert!(is_excused(&through("w1"), &round));
    assert!(!is_excused(&through("m1"), &round));

    round.statuses.extend(showing(&warning("clock", "m1"), 0..60).statuses);
    assert!(!is_excused(&through("w1"), &round));
}

#[test]
fn a_second_holder_excuses_only_if_nothing_decides_between_them() {
    let subject = Subject { floating: Some(ADDRESS), ..through("m1") };
    let mut round = Round { may_lose_quorum: true, is_outnumbered: true, ..away(0..60) };
    for status in &mut round.statuses {
        status.holders.insert(ADDRESS, nodes("m1 w1"));
    }
    assert!(!is_excused(&subject, &round));

    for status in &mut round.statuses {
        status.warnings = None;
    }
    assert!(is_excused(&subject, &round));

    round.is_outnumbered = false;
    assert!(!is_excused(&subject, &round));
}

#[test]
fn a_sound_server_of_the_zone_may_refuse_only_if_it_is_outnumbered_without_a_quorum() {
    let subject = Subject { needs_most_nodes: true, ..through("m1") };
    let mut round = Round { may_lose_quorum: true, is_outnumbered: true, ..away(0..60) };
    assert!(!is_excused(&subject, &round));

    for status in &mut round.statuses {
        status.warnings = None;
    }
    assert!(is_excused(&subject, &round));
    assert_eq!(seeing(&Event::Listed(nodes("w1")), 0..30, &subject, &round), silent(0..30));

    round.is_outnumbered = false;
    assert!(!is_excused(&subject, &round));
}

#[test]
fn a_client_may_wait_already_when_its_window_begins() {
    let history = [(Duration::from_secs(5), Event::Asked), (Duration::from_secs(7), Event::Lost)];
    let verdict = |window| evaluate(&through("m1"), &history, &window, &away(0..0));

    assert_eq!(verdict(seconds(10..60)), silent(10..60));
    assert_eq!(verdict(Duration::MAX..Duration::MAX), Verdict::Served);
}

#[test]
fn a_path_must_not_keep_losing_connections() {
    let is_lossy = |times: &[u64], ends: &str, round: &Round| {
        let history =
            Vec::from_iter(times.iter().map(|at| (Duration::from_secs(*at), Event::Lost)));
        matches!(evaluate(&through(ends), &history, &seconds(0..60), round), Verdict::Lossy(..))
    };
    let series = [10, 13, 19, 22];

    assert!(is_lossy(&series, "m1", &away(0..60)));
    assert!(is_lossy(&series, "w1", &away(0..0)));
    assert!(!is_lossy(&series, "w1", &away(25..60)));
    assert!(!is_lossy(&series, "m1", &Round { lossy: nodes("w1"), ..away(0..60) }));

    for passing in [&[10, 16, 22][..], &[10, 11, 12, 13, 14], &[10, 11, 30, 31]] {
        assert!(!is_lossy(passing, "m1", &away(0..0)), "{passing:?}");
    }
}

#[test]
fn a_faulty_node_excuses_no_wrong_answer() {
    let moved = Subject { former: Some("blog"), ..through("w1") };
    let verdict = |event, span| seeing(&event, span, &moved, &away(0..60));

    assert!(matches!(verdict(answer("wiki"), 0..1), Verdict::Wrong(..)));
    assert!(matches!(verdict(answer("blog"), 1..2), Verdict::Wrong(..)));
    assert!(matches!(verdict(Event::Invalid(String::new()), 1..2), Verdict::Wrong(..)));
    assert_eq!(verdict(answer("blog"), 0..2), Verdict::Served);
    assert!(matches!(verdict(answer("blog"), 0..3), Verdict::Wrong(..)));
    assert_eq!(verdict(Event::Listed(nodes("w1")), 0..30), silent(0..30));
    assert_eq!(verdict(Event::Listed(nodes("m1 w1")), 0..30), Verdict::Served);
}

#[test]
fn a_zone_that_cannot_know_of_its_cut_still_needs_a_warning() {
    let verdict = |shown| {
        let round = Round { parted_from_quorum: nodes("w1"), ..away(shown) };
        seeing(&Event::Listed(nodes("w1")), 0..30, &through("w1"), &round)
    };

    assert_eq!(verdict(0..60), Verdict::Excused);
    assert_eq!(verdict(0..0), silent(0..30));
}
