//! The ways in which a volume can be served, and macros that run a test in several of them.

/// One way to serve a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The value of `--engine`.
    pub engine: &'static str,
    /// Whether the volume has a key.
    pub encrypted: bool,
    /// The volume's sector size in bytes.
    pub sector_size: u32,
}

impl Configuration {
    /// For tests that depend on none of the three: those of the protocol, the rings and the request parser.
    pub const USUAL: Self = Self::new("io-uring", true, 512);

    /// The configuration with these values.
    pub const fn new(engine: &'static str, encrypted: bool, sector_size: u32) -> Self {
        Self { engine, encrypted, sector_size }
    }
}

/// Makes each named function, which takes a [`Configuration`], a test in six configurations. Together they have every
/// pair of engine, encryption and sector size. For what depends on how data gets to the disk.
#[macro_export]
macro_rules! under_every_pair {
    ($($test:ident),+ $(,)?) => {
        $crate::under_configuration!(io_uring_encrypted_512, "io-uring", true, 512, $($test),+);
        $crate::under_configuration!(io_uring_plain_4096, "io-uring", false, 4096, $($test),+);
        $crate::under_configuration!(threads_encrypted_4096, "threads", true, 4096, $($test),+);
        $crate::under_configuration!(threads_plain_512, "threads", false, 512, $($test),+);
        $crate::under_configuration!(inline_encrypted_512, "inline", true, 512, $($test),+);
        $crate::under_configuration!(inline_plain_4096, "inline", false, 4096, $($test),+);
    };
}

/// Makes each named function a test under every engine. For what depends on how an engine ends or waits, and not on the
/// data.
#[macro_export]
macro_rules! under_every_engine {
    ($($test:ident),+ $(,)?) => {
        $crate::under_configuration!(io_uring, "io-uring", true, 512, $($test),+);
        $crate::under_configuration!(threads, "threads", true, 4096, $($test),+);
        $crate::under_configuration!(inline, "inline", false, 512, $($test),+);
    };
}

/// One module of tests for one configuration.
#[macro_export]
macro_rules! under_configuration {
    ($name:ident, $engine:literal, $encrypted:literal, $sector_size:literal, $($test:ident),+) => {
        mod $name {
            const CONFIGURATION: $crate::configuration::Configuration =
                $crate::configuration::Configuration::new(
                    $engine,
                    $encrypted,
                    $sector_size,
                );
            $(
                #[test]
                fn $test() {
                    super::$test(CONFIGURATION);
                }
            )+
        }
    };
}
