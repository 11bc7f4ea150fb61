//! Checks the fuzz invariants on deterministic inputs: the committed seeds in `tests/fuzz/seeds`,
//! and many mutations of them. Use `cargo fuzz` to search for new inputs.
#![allow(clippy::unwrap_used)]

#[path = "src/lib.rs"]
mod invariants;

use common::single_node::SeededRng;
use std::path::Path;

/// Number of generated inputs per target, in addition to its seeds. Debug builds run a sample.
const INPUTS_PER_TARGET: usize = if cfg!(debug_assertions) { 2_000 } else { 20_000 };
const INPUT_BYTES_MAX: usize = 4_096;

/// A guard that prints the target and the input when it is dropped during a panic.
struct FailureReporter<'a>(&'a str, &'a [u8]);

impl Drop for FailureReporter<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("fuzz target {} failed on b\"{}\"", self.0, self.1.escape_ascii());
        }
    }
}

fn read_seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/seeds").join(target);
    let files = std::fs::read_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

/// Picks one of the seed inputs at random and applies a few mutations to it.
fn random_input(seeds: &[Vec<u8>], rng: &mut SeededRng) -> Vec<u8> {
    fn below(rng: &mut SeededRng, bound: usize) -> usize {
        usize::try_from(rng.below(bound.max(1) as u64)).unwrap()
    }
    let byte = |rng: &mut SeededRng| u8::try_from(rng.below(256)).unwrap();
    let mut input = seeds[below(rng, seeds.len())].clone();
    for _ in 0..=below(rng, 6) {
        let start = below(rng, input.len());
        let end = start + below(rng, (input.len() - start).min(32) + 1);
        match below(rng, 7) {
            0 if !input.is_empty() => input[start] ^= 1 << rng.below(8),
            1 if !input.is_empty() => input[start] = [0, 1, 0x7f, 0x80, 0xff][below(rng, 5)],
            2 => drop(input.drain(start..end)),
            3 => input.insert(start, byte(rng)),
            4 => {
                let repeated = input[start..end].to_vec();
                drop(input.splice(start..start, repeated));
            }
            5 => {
                let other = &seeds[below(rng, seeds.len())];
                drop(input.splice(start..end, other[below(rng, other.len())..].iter().copied()));
            }
            _ => input.extend((0..below(rng, 16)).map(|_| byte(rng))),
        }
    }
    input.truncate(INPUT_BYTES_MAX);
    input
}

fn replay(target: &str) {
    let seeds = read_seeds(target);
    let mut rng = SeededRng::new(7);
    let generated =
        std::iter::repeat_with(|| random_input(&seeds, &mut rng)).take(INPUTS_PER_TARGET);
    let mut count = 0;
    for input in seeds.iter().cloned().chain(generated) {
        let _reporter = FailureReporter(target, &input);
        invariants::check(target, &input);
        count += 1;
    }
    println!("fuzz: {target}: {count} inputs");
    assert!(count > INPUTS_PER_TARGET, "{target} has no seeds");
}

#[test]
fn invariants_hold_for_seeds_and_mutations() {
    let failed: Vec<_> = std::thread::scope(|scope| {
        let spawned =
            invariants::TARGETS.map(|(target, _)| (target, scope.spawn(move || replay(target))));
        spawned
            .into_iter()
            .filter_map(|(target, handle)| handle.join().err().map(|_| target))
            .collect()
    });
    assert!(failed.is_empty(), "fuzz targets failed: {failed:?}");
}

/// Checks the memory limits with one long string in the place of each `@`. The targets' allowances
/// would hide the copies of a short one.
#[test]
fn long_strings_are_not_copied_into_errors() {
    let cases = [
        ("bodies", r#"{"@":0}"#),
        ("bodies", r#""@""#),
        ("bodies", r#"{"messages":"@"}"#),
        ("bodies", r#"{"messages":[{"attributes":"@"}]}"#),
        ("bodies", r#"{"messages":[{"attributes":{"@":0}}]}"#),
        ("bodies", r#"{"messages":[{"delay_seconds":1e5,"group_id":null,"body":"@"}]}"#),
        ("bodies", r#"{"messages":[{"deliver_at":"@"}]}"#),
        ("bodies", r#"{"lease_seconds":"@"}"#),
        ("bodies", r#"{"ordering":"@"}"#),
        ("bodies", r#"{"password":"@","roles":null}"#),
        ("bodies", r#"{"roles":["@"]}"#),
        ("bodies", r#"{"roles":[{"admin":"@"}]}"#),
        ("sqs_json", "AmazonSQS.SendMessage\n{\"MessageAttributes\":\"@\"}"),
        ("sqs_json", "AmazonSQS.SendMessageBatch\n{\"Entries\":[{\"DelaySeconds\":\"@\"}]}"),
    ];
    // Serde quotes DEL with six characters, and the escape makes the parser copy the string.
    let long_string = "\x7f".repeat(1 << 20) + "\\n";

    for (target, template) in cases {
        let _reporter = FailureReporter(target, template.as_bytes());
        invariants::check(target, template.replace('@', &long_string).as_bytes());
    }
}

#[test]
fn cargo_fuzz_has_every_target() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz");
    let manifest = std::fs::read_to_string(dir.join("Cargo.toml")).unwrap();
    for (target, _) in invariants::TARGETS {
        let path = format!("fuzz_targets/{target}.rs");
        assert!(manifest.contains(&format!("path = \"{path}\"")), "{target}");
        let source = std::fs::read_to_string(dir.join(path)).unwrap();
        assert!(source.contains(&format!("check(\"{target}\", input)")), "{target}");
    }
}
