#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| tertulia_fuzz::check("queue_policies", input));
