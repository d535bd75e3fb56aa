//! Holds the README's bot open, so that a person can try commands and faults on it.

use std::fs;
use std::path::Path;

use forest_tests::executables::write_script;
use forest_tests::pebble::SHORTLIVED_LIFETIME;
use forest_tests::wait::sleep_poll_intervals;

use super::{BotFixture, readme_commands};

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Plants the bot, and serves the files in `dir` that tests/README.md describes until `stop` appears there.
pub(super) fn hold_open(dir: &Path) {
    fs::create_dir_all(dir.join("power-off")).unwrap();
    let bot = BotFixture::new(SHORTLIVED_LIFETIME);
    bot.follow_readme();
    write_shell(&bot, &dir.join("shell"));
    println!("the lab is open: run {}/shell", dir.display());

    let mut known_machines = Vec::new();
    while fs::remove_file(dir.join("stop")).is_err() {
        bot.prepare_new_machines(&mut known_machines);
        for request in fs::read_dir(dir.join("power-off")).unwrap().flatten() {
            let mut is_running = false;
            bot.cloud.for_each_machine(|machine| is_running |= request.file_name() == *machine.name);
            if is_running {
                bot.cloud.power_off(request.file_name().to_str().unwrap());
            }
            fs::remove_file(request.path()).unwrap();
        }

        let state = bot.services.state();
        fs::write(dir.join("alerts.txt"), state.alerts.join("\n\n") + "\n").unwrap();
        let replies: Vec<_> = state.replies.iter().map(|(chat, text)| format!("{chat}: {text}\n")).collect();
        fs::write(dir.join("replies.txt"), replies.concat()).unwrap();
        drop(state);
        sleep_poll_intervals(25);
    }
    fs::remove_file(dir.join("shell")).unwrap();
}

/// Writes a script that runs bash on the reader's computer, with the README's variables and the webhook in `$WEBHOOK`.
fn write_shell(bot: &BotFixture, path: &Path) {
    let template = bot.shell("");
    let mut words = vec![format!("WEBHOOK={}", bot.services.state().webhook.as_ref().unwrap())];
    for (name, value) in template.get_envs() {
        words.extend(value.map(|value| format!("{}={}", name.display(), value.display())));
    }
    let namespace = bot.cloud.network().namespace(forest_tests::cloud::CLI_HOST);
    let exports: Vec<_> = readme_commands().into_iter().filter(|line| line.starts_with("export ")).collect();
    let script = format!("{}\nexec bash --norc \"$@\"", exports.join("\n"));
    words.extend(["ip", "netns", "exec", &namespace, "sh", "-c", &script, "sh"].map(str::to_owned));

    let command = words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ");
    // If the test has a mount namespace of its own, the names of the network namespaces exist only there.
    let enter =
        format!("nsenter --target {} --mount --wd={}", std::process::id(), bot.cli.home.path().display());
    write_script(path, &format!("#!/bin/sh\nexec {enter} env -i {command} \"$@\"\n"));
}
