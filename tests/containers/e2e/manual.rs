//! Reads the commands of the manual, and runs its compose files with the image under test.

use std::fs;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::docker::{Container, Lab, docker, image};

/// The blocks of commands between this heading of a page and the next.
pub(crate) fn commands(page: &str, heading: &str) -> Vec<String> {
    let page = fs::read_to_string(format!("docs/{page}.md")).unwrap();
    let (_, rest) = page
        .split_once(&format!("# {heading}\n"))
        .expect("the page has the heading");
    let section = rest.split("\n#").next().unwrap();
    section
        .split("```\n")
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

/// The first commands that a demo prints when it has started: to kill its leader, write, start that member again, and list the members.
pub(crate) fn printed_commands(output: &str) -> [String; 4] {
    let mut commands = output
        .lines()
        .filter_map(|line| Some(line[line.find("  docker ")?..].trim().to_owned()));
    [(); 4].map(|()| commands.next().unwrap_or_else(|| panic!("{output}")))
}

/// One compose file from the manual.
pub(crate) struct Example {
    folder: TempDir,
    project: String,
}

impl Example {
    /// Takes the example on `page` that contains `words`. `change` is a compose file that overrides it, and must give every service the lab's label.
    pub(crate) fn with(page: &str, words: &str, lab: &Lab, change: &str) -> Example {
        let manual = fs::read_to_string(page).unwrap();
        let mut blocks = manual.split("```yaml\n").skip(1);
        let block = blocks.find(|block| block.split("```").next().unwrap().contains(words));
        let block = block.expect("the manual has such an example");
        let text = block.split("```").next().unwrap();
        let text = text.replace("image: howdah\n", &format!("image: '{}'\n", image()));
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("manual.yml"), text).unwrap();
        fs::write(folder.path().join("own.yml"), change).unwrap();
        let project = lab.network().replace('.', "");
        Example { folder, project }
    }

    /// Runs `docker-compose up` with these options.
    pub(crate) fn up(&self, options: &[&str]) -> Output {
        // Newer versions of Compose are a Docker plugin, and older ones are a separate program.
        let plugin = Command::new("docker").args(["compose", "version"]).output();
        let mut command = match plugin.unwrap().status.success() {
            true => Command::new("docker"),
            false => Command::new("docker-compose"),
        };
        if command.get_program() == "docker" {
            command.arg("compose");
        }
        command.args(["-p", &self.project]);
        for name in ["manual.yml", "own.yml"] {
            command.arg("-f").arg(self.folder.path().join(name));
        }
        command.arg("up").args(options).output().unwrap()
    }

    /// Returns the container of a service, and registers it for removal with the lab.
    pub(crate) fn container(&self, lab: &Lab, service: &str) -> Container {
        let label = "label=com.docker.compose";
        let project = format!("{label}.project={}", self.project);
        let service_is = format!("{label}.service={service}");
        let container = Container {
            name: service.to_owned(),
            full: docker(&["ps", "-aq", "--filter", &project, "--filter", &service_is]),
        };
        lab.adopt(&container);
        container
    }
}
