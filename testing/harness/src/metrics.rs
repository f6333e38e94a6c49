//! Checks the metrics that version 1.0 froze.

/// Asserts that `text` has every metric of version 1.0 in `group`, with the same type and labels.
pub fn assert_frozen_metrics(text: &str, group: &str) {
    let frozen = include_str!("../../system/program/frozen/metrics-1.0.txt").lines();
    let frozen = frozen.map(|line| line.split(' ').collect::<Vec<_>>());
    let frozen: Vec<_> = frozen.filter(|words| words[0] == group).collect();
    assert!(!frozen.is_empty(), "there is no group {group}");
    for words in frozen {
        let [_, kind, name, labels @ ..] = &words[..] else { panic!("too short: {words:?}") };
        assert!(text.contains(&format!("# TYPE {name} {kind}\n")), "no {kind} {name}:\n{text}");
        let sample =
            if *kind == "histogram" { format!("{name}_count") } else { (*name).to_owned() };
        let series = text.lines().filter(|line| line.split([' ', '{']).next() == Some(&sample));
        let series: Vec<_> = series.collect();
        // A metric with labels may have no series yet.
        assert!(!series.is_empty() || !labels.is_empty(), "no value of {name}:\n{text}");
        for line in series {
            let pairs = line.split(['{', ',']).skip(1);
            let found: Vec<_> = pairs.filter_map(|pair| Some(pair.split_once("=\"")?.0)).collect();
            assert_eq!(found, labels, "{line}");
        }
    }
}
