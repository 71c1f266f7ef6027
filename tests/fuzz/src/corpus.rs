//! The committed corpus: `corpus/TARGET.base64` holds one input on each line. `cargo xtask fuzz
//! --save` adds the inputs that reach new code.

use std::{fs, io};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::Target;

impl Target {
    /// Reads the target's committed inputs.
    ///
    /// # Errors
    /// When the corpus file is missing or holds a line that is not Base64.
    pub fn corpus(&self) -> io::Result<Vec<Vec<u8>>> {
        let path = format!("{}/corpus/{}.base64", env!("CARGO_MANIFEST_DIR"), self.name);
        let text = fs::read_to_string(path)?;
        text.lines().map(|line| STANDARD.decode(line).map_err(io::Error::other)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use crate::TARGETS;

    #[test]
    fn no_seed_or_committed_input_makes_a_parser_panic() {
        let mut failed = Vec::new();
        for target in TARGETS {
            let name = target.name;
            let corpus = target.corpus().unwrap_or_else(|error| {
                panic!("{name} has no corpus ({error}): run `cargo xtask fuzz {name} --save`")
            });
            for (source, inputs) in [("seed", (target.seeds)()), ("line", corpus)] {
                for (index, input) in inputs.iter().enumerate() {
                    if catch_unwind(|| (target.run)(input)).is_err() {
                        failed.push(format!("{name}: {source} {}", index + 1));
                    }
                }
            }
        }
        assert!(failed.is_empty(), "{failed:#?}");
    }
}
