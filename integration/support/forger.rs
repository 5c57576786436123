//! A node of a site that changes records in etcd with nothing but its certificate.

/// A line for the shell of a host, which can use these functions on the site's records:
///
/// | function | what it does |
/// | --- | --- |
/// | `get NAME` | prints a record |
/// | `put NAME` | stores its input |
/// | `del NAME` | deletes a record |
/// | `edit_view VOLUME SCRIPT` | stores the next view of a volume, as a script for `sed -z` changes the present one |
/// | `edit_file FILE SCRIPT` | does the same to a file with a view |
pub fn forge(line: &str) -> String {
    format!("{} {line}", FUNCTIONS.lines().map(str::trim).collect::<Vec<_>>().join(" "))
}

/// The script for `edit_view` that deletes a volume.
pub const DELETION: &str = r#"'s/"state": (\{[^}]*\}|"behind")/"state": "retired"/g; s/"writer": \{[^}]*\}/"writer": null/; s/\n    "snapshots": \[/\n    "dropped": [/'"#;

/// The script for `edit_view` that drops all snapshots.
pub const WITHOUT_SNAPSHOTS: &str = r#"'s/\n    "snapshots": \[/\n    "dropped": [/'"#;

/// The script for `edit_view` that renames the snapshot `monday`.
pub const RENAMED_SNAPSHOT: &str = r#"'s/"name": "monday"/"name": "sunday"/'"#;

/// The script for `edit_view` that gives the first member an address at which nothing listens.
pub const WRONG_ADDRESS: &str = r#"'s/:7420"/:7421"/'"#;

/// The script for `edit_view` that calls a clone filled.
pub const WITHOUT_ORIGIN: &str = r#"'s/\n    "origin": \{/\n    "dropped": {/'"#;

/// The script for `edit_view` that takes the first copy in sync out of sync.
pub const ONE_COPY_BEHIND: &str = r#"'s/"state": \{[^}]*\}/"state": "behind"/'"#;

const FUNCTIONS: &str = r#"
    ask() {
        member=$(sed -nE 's|^view: *.?etcd:https://([0-9.:]*).*|\1|p' /etc/sealblk/defaults.yaml);
        body="{\"key\":\"$(printf /sealblk/views/%s "$2" | base64 -w0)\"$3}";
        printf 'POST /v3/kv/%s HTTP/1.0\r\nContent-Length: %s\r\n\r\n%s' "$1" ${#body} "$body" |
            openssl s_client -quiet -connect $member -cert /etc/sealblk/tls/cert.pem -key /etc/sealblk/tls/key.pem 2>/dev/null |
            grep '"header"';
    };
    get() { ask range "$1" | sed -nE 's/.*"value":"([^"]*)".*/\1/p' | base64 -d; };
    put() { ask put "$1" ",\"value\":\"$(base64 -w0)\"" >/dev/null; };
    del() { ask deleterange "$1" >/dev/null; };
    edit_file() {
        head -n -2 "$1" >/run/view;
        number=$(sed -nE 's/^    "number": ([0-9]+),/\1/p' /run/view);
        sed -zE -i "s/\n    \"number\": $number,/\n    \"number\": $((number + 1)),/; $2" /run/view;
        printf '  "checksum": "%s"\n}\n' $(sha256sum </run/view | cut -c -64) | cat /run/view - >"$1";
    };
    edit_view() { get "$1" >/run/stored && edit_file /run/stored "$2" && put "$1" </run/stored; };"#;
