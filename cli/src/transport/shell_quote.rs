//! Quoting for remote shell commands. ssh joins its arguments with spaces and the remote root shell splits them again,
//! so every argument of a remote command must be quoted here.

pub(crate) use forest_core::diagnosis::suggested_command::quote;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use super::*;

    /// Passes the quoted words through a real shell, and returns the arguments that it parsed.
    fn parse_with_shell(words: &[String]) -> Vec<String> {
        let line: Vec<String> = words.iter().map(|word| quote(word)).collect();
        let script = format!(r"printf '%s\0' {}", line.join(" "));
        let output = Command::new("/bin/sh").arg("-c").arg(script).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        text.split_terminator('\0').map(str::to_owned).collect()
    }

    #[test]
    fn shell_quoting_preserves_every_byte_through_a_real_shell() {
        // An argument cannot contain NUL. The sampled higher code points cover every UTF-8 lead byte.
        let samples = (0x100..0x11_0000).step_by(0x40).filter_map(char::from_u32);
        let chars: Vec<char> = ('\u{1}'..='\u{ff}').chain(samples).collect();
        let bytes: BTreeSet<u8> = chars.iter().flat_map(|c| c.to_string().into_bytes()).collect();
        let all = (1..=0xf4).filter(|byte| ![0xc0, 0xc1].contains(byte)).collect();
        assert_eq!(bytes, all, "the sample must cover every byte that can occur in UTF-8");
        let mut words: Vec<String> =
            chars[..0xff].iter().flat_map(|c| [c.to_string(), format!("a{c}b'")]).collect();
        words.extend(chars.chunks(5000).map(|chunk| chunk.iter().collect()));
        words.extend(["", "-n", "$(id)", "a b", "~", "x; reboot", "\\'", "''"].map(str::to_owned));
        assert_eq!(parse_with_shell(&words), words);
    }
}
