//! Checks the laws of `tests/fuzz/` on inputs that are the same in every run: the committed ones of
//! `tests/fuzz/seeds`, and many more that are made of them. `cargo fuzz` tries others.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
#[path = "src/lib.rs"]
mod laws;

use common::one::Dice;
use std::path::Path;

/// Inputs for each law, beside its seeds.
const INPUTS: usize = 20_000;
const BYTES_MAX: usize = 4_096;

/// Prints the input on which a law was broken.
struct Shown<'a>(&'a str, &'a [u8]);

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the laws of {} fail on b\"{}\"", self.0, self.1.escape_ascii());
        }
    }
}

fn seeds(reader: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/seeds").join(reader);
    let files = std::fs::read_dir(&folder).unwrap_or_else(|e| panic!("{}: {e}", folder.display()));
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

/// An input made of the seeds by a few changes.
fn drawn(seeds: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    fn below(dice: &mut Dice, bound: usize) -> usize {
        usize::try_from(dice.roll(bound.max(1) as u64)).unwrap()
    }
    let byte = |dice: &mut Dice| u8::try_from(dice.roll(256)).unwrap();
    let mut input = seeds[below(dice, seeds.len())].clone();
    for _ in 0..=below(dice, 6) {
        let at = below(dice, input.len());
        let to = at + below(dice, (input.len() - at).min(32) + 1);
        match below(dice, 7) {
            0 if !input.is_empty() => input[at] ^= 1 << dice.roll(8),
            1 if !input.is_empty() => input[at] = [0, 1, 0x7f, 0x80, 0xff][below(dice, 5)],
            2 => drop(input.drain(at..to)),
            3 => input.insert(at, byte(dice)),
            4 => {
                let again = input[at..to].to_vec();
                drop(input.splice(at..at, again));
            }
            5 => {
                let other = &seeds[below(dice, seeds.len())];
                drop(input.splice(at..to, other[below(dice, other.len())..].iter().copied()));
            }
            _ => input.extend((0..below(dice, 16)).map(|_| byte(dice))),
        }
    }
    input.truncate(BYTES_MAX);
    input
}

fn judge(reader: &str) {
    let seeds = seeds(reader);
    let mut dice = Dice::new(7);
    let made = std::iter::repeat_with(|| drawn(&seeds, &mut dice)).take(INPUTS);
    let mut count = 0;
    for input in seeds.iter().cloned().chain(made) {
        let _shown = Shown(reader, &input);
        laws::judge(reader, &input);
        count += 1;
    }
    println!("fuzz: {reader}: {count} inputs");
    assert!(count > INPUTS, "{reader} has no seeds");
}

#[test]
fn whatever_comes_from_outside_is_read_by_the_laws() {
    let broken: Vec<_> = std::thread::scope(|scope| {
        let judged = laws::READERS.map(|(reader, _)| (reader, scope.spawn(move || judge(reader))));
        judged
            .into_iter()
            .filter_map(|(reader, judged)| judged.join().err().map(|_| reader))
            .collect()
    });
    assert!(broken.is_empty(), "the laws of {broken:?} are broken");
}

#[test]
fn cargo_fuzz_has_a_target_for_each_reader() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz");
    let manifest = std::fs::read_to_string(folder.join("Cargo.toml")).unwrap();
    for (reader, _) in laws::READERS {
        let path = format!("fuzz_targets/{reader}.rs");
        assert!(manifest.contains(&format!("path = \"{path}\"")), "{reader}");
        let target = std::fs::read_to_string(folder.join(path)).unwrap();
        assert!(target.contains(&format!("judge(\"{reader}\", input)")), "{reader}");
    }
}
