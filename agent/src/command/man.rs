//! `mtxfleet man` generates manual pages from the `--help` text.

use std::path::PathBuf;

use anyhow::Context as _;

#[derive(Debug, clap::Args)]
pub struct Man {
    /// Output directory. It receives mtxfleet.1 and one page per command, such as mtxfleet-drain.1.
    #[arg(value_name = "DIRECTORY")]
    folder: PathBuf,
}

impl Man {
    /// Writes the manual pages. `program` is the clap definition of the top-level command.
    pub fn run(self, program: clap::Command) -> anyhow::Result<()> {
        let written = clap_mangen::generate_to(program, &self.folder);
        written.with_context(|| format!("cannot write to {}", self.folder.display()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::Man;

    #[test]
    fn every_command_has_its_page() {
        let folder = tempfile::tempdir().expect("a directory");
        let program = clap::Command::new("mtxfleet")
            .about("Takes servers out of service.")
            .subcommand(Man::augment_args(
                clap::Command::new("man").about("Write manual pages."),
            ));
        Man {
            folder: folder.path().to_owned(),
        }
        .run(program.clone())
        .expect("written");

        let page = |name: &str| std::fs::read_to_string(folder.path().join(name)).expect(name);
        assert!(
            page("mtxfleet.1").contains("mtxfleet\\-man(1)"),
            "{}",
            page("mtxfleet.1")
        );
        assert!(page("mtxfleet-man.1").contains("Output directory"));

        let nowhere = Man {
            folder: folder.path().join("absent"),
        };
        assert!(
            nowhere
                .run(program)
                .expect_err("no folder")
                .to_string()
                .contains("absent")
        );
    }
}
