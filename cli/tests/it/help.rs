//! Tests of the layout of `--help`.

use crate::kit::TempHome;

#[test]
fn top_level_help_lists_every_visible_command_once_and_fits_on_a_screen() {
    let home = TempHome::new();

    let help = home.run(&["--help"]).assert_exit_code(0).stdout;

    assert_eq!(home.run(&["-h"]).assert_exit_code(0).stdout, help);
    assert!(help.lines().count() <= 45 && help.lines().all(|line| line.len() <= 80), "{help}");
    assert!(help.contains("<COMMAND>\n\nEveryday commands:\n  plant "), "{help}");
    for command in morpheus::testing::command_line().get_subcommands() {
        let name = command.get_name();
        let count = help.matches(&format!("\n  {name} ")).count();
        assert_eq!(count, usize::from(!command.is_hide_set()), "`{name}` needs one help group:\n{help}");
    }
}

#[test]
fn global_options_have_their_own_heading_at_every_depth() {
    let home = TempHome::new();
    for line in ["--help", "apply --help", "node restart -h", "auth operator add --help"] {
        let help = home.run(&line.split(' ').collect::<Vec<_>>()).assert_exit_code(0).stdout;
        let (own, rest) = help.split_once("\nGlobal options:\n").expect(&help);
        let global = rest.split("Examples:").next().unwrap();
        assert!(global.contains("--verbose") && !own.contains("--verbose"), "{help}");
        assert!(!global.contains("--dry-run"), "{help}");
    }
}
