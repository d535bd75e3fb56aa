use proptest::prelude::*;

use super::*;

fn share(options: &[&str]) -> ShareSettings {
    ShareSettings {
        host: "u1.box.example".into(),
        path: "backup/morpheus".into(),
        mountpoint: "/mnt/forest".into(),
        username: "u1".into(),
        password_file: "/etc/morpheus/storagebox.password".into(),
        options: options.iter().map(|&option| option.to_owned()).collect(),
    }
}

fn request(options: &[&str], password: &str) -> CifsMountArgs {
    let address = "[2001:db8::1]:445".parse().unwrap();
    CifsMountArgs::new(&share(options), address, &Secret::from(password)).unwrap()
}

fn mount_data(request: &CifsMountArgs) -> &str {
    request.expose_data().to_str().unwrap()
}

#[test]
fn cifs_options_go_into_the_data_string_of_the_mount_syscall() {
    let request = request(&["seal", "vers=3.1.1", "soft"], "s3cret");
    assert_eq!(request.source, "//u1.box.example/backup/morpheus");
    assert_eq!(request.target, PathBuf::from("/mnt/forest"));
    assert_eq!(request.flags, DEFAULT_MOUNT_FLAGS);
    assert_eq!(mount_data(&request), "ip=2001:db8::1,username=u1,password=s3cret,seal,vers=3.1.1,soft");
}

#[test]
fn mount_flags_and_fstab_options_stay_out_of_the_cifs_mount_option_string() {
    let options =
        ["suid", "ro", "rw", "_netdev", "x-systemd.automount", " exec ,noatime", "symfollow", "seal", ""];
    let request = request(&options, "s3cret");
    assert_eq!(request.flags, MountFlags::NODEV | MountFlags::NOATIME);
    assert_eq!(mount_data(&request), "ip=2001:db8::1,username=u1,password=s3cret,seal");
}

#[test]
fn smb_port_comes_from_the_last_port_mount_option_and_defaults_to_445() {
    assert_eq!(smb_port(&share(&["seal"])), 445);
    assert_eq!(smb_port(&share(&["port=1", "seal,port=4450"])), 4450);
    assert_eq!(smb_port(&share(&["port=no"])), 445);
}

#[test]
fn link_local_server_address_keeps_its_scope_id_in_the_cifs_mount_options() {
    let scoped = std::net::SocketAddrV6::new("fe80::1".parse().unwrap(), 445, 0, 2);
    assert_eq!(format_ip(SocketAddr::V6(scoped)), "fe80::1%2");
    assert_eq!(format_ip("192.0.2.1:445".parse().unwrap()), "192.0.2.1");
}

#[test]
fn debug_output_of_cifs_mount_options_hides_the_password() {
    let debug_output = format!("{:?}", request(&["seal"], "s3cret"));
    assert!(debug_output.contains("//u1.box.example/backup/morpheus"));
    assert!(!debug_output.contains("s3cret") && !debug_output.contains("115, 51"), "{debug_output}");
}

#[test]
fn overlong_or_nul_containing_cifs_options_are_rejected_without_showing_the_password() {
    let long = "x".repeat(MAX_MOUNT_DATA_BYTES);
    let address = "192.0.2.1:445".parse().unwrap();
    let fault = CifsMountArgs::new(&share(&[&long]), address, &Secret::from("s3cret")).unwrap_err();
    assert_eq!(fault.reason, Reason::ShareMountFailed);
    assert!(fault.message.contains("exceed the 4096-byte limit"), "{fault}");
    assert!(!fault.message.contains("s3cret"));
    let fault = CifsMountArgs::new(&share(&["a\0b"]), address, &Secret::from("s3cret")).unwrap_err();
    assert!(fault.message.contains("NUL"), "{fault}");
}

/// Parses CIFS mount data like the kernel's `smb3_fs_context_parse_monolithic`: splits at commas and reads a doubled
/// comma as a literal one.
fn parse_like_kernel(data: &str) -> Vec<(String, String)> {
    let mut options = Vec::new();
    let mut rest = data.chars().peekable();
    let mut option = String::new();
    while let Some(c) = rest.next() {
        match c {
            ',' if rest.peek() == Some(&',') => {
                rest.next();
                option.push(',');
            }
            ',' => options.push(std::mem::take(&mut option)),
            c => option.push(c),
        }
    }
    options.push(option);
    let pair = |option: String| match option.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.to_owned()),
        None => (option, String::new()),
    };
    options.into_iter().map(pair).collect()
}

proptest! {
    #[test]
    fn any_escaped_password_round_trips_through_the_kernels_cifs_option_parsing(password in "[ -~äß,=]{1,40}") {
        let request = request(&["seal", "vers=3.1.1"], &password);
        let parsed = parse_like_kernel(mount_data(&request));
        let expected = [("ip", "2001:db8::1"), ("username", "u1"), ("password", &password), ("seal", ""), ("vers", "3.1.1")];
        let expected: Vec<_> = expected.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        prop_assert_eq!(parsed, expected);
    }
}
