# Run everything that must pass before a change lands. Changes no file.
check:
    .ci/run

# Format the code and apply clippy's fixes.
fix:
    cargo fmt --all
    cargo fmt --manifest-path ops/bench/peers/Cargo.toml
    cargo clippy --workspace --all-targets --fix --allow-dirty

# Run the three-node failover demo.
demo:
    cargo build-quick
    "${CARGO_TARGET_DIR:-target}/debug/cairn" demo

# Test backup and restore against an S3 server on loopback (moto, installed from PyPI).
s3:
    ops/backup/test-s3

# Check the alert rules, the dashboard's queries and real /metrics output with promtool (Debian's prometheus package).
promtool:
    cargo test --workspace --test processes -- --ignored monitoring::

# Lint the web console and test it in headless Chromium.
console:
    cargo build
    node/tests/browser/check

# Check a rolling upgrade from the last release, and that the data of every release opens.
compat:
    ops/compat

# Build the Debian package, from a given binary or else from a new one.
deb *binary:
    ops/deploy/build-deb {{binary}}

# Check the Debian package (as root), `cargo install --git` and `cargo package`, or one of them: deb, git or crates.
packages *step:
    ops/deploy/check-packages {{step}}

# Fuzz the hand-written wire decoders against generated code.
fuzz seconds="600":
    client/api/fuzz/run {{seconds}}

# Time each feature through each client, at two sizes. Needs Java, Maven and the .NET 10 SDK.
features *arguments:
    cargo build --profile dist
    cargo run --profile dist --manifest-path ops/bench/peers/Cargo.toml --bin features -- {{arguments}}

# Run the JVM tests that need PostgreSQL or an optimized binary: JournalPerfSpec, the migration and the comparison with JDBC.
jvm-manual:
    cargo build --profile dist
    mvn -f client/jvm -pl pekko -am test -Dgroups=manual -DexcludedGroups= -Dcairn.binary=target/dist/cairn

# Run the Pekko plugin's tests on older versions of Pekko.
jvm-versions:
    client/jvm/check --versions

# Migrate what the real JDBC and Akka.NET plugins wrote. Needs PostgreSQL, Java, Maven and the .NET 10 SDK.
migrations:
    mvn -f client/jvm -pl pekko -am test -Dtest=MigrationTest -Dsurefire.failIfNoSpecifiedTests=false -DexcludedGroups=
    dotnet test client/dotnet/tests --filter Category=Slow

# Compare the Akka.NET journal with Akka.Persistence.Sql. Needs the .NET 10 SDK and PostgreSQL.
dotnet-bench *arguments:
    cargo build --release
    CAIRN="${CARGO_TARGET_DIR:-$PWD/target}/release/cairn" dotnet run -c Release --project client/dotnet/bench -- {{arguments}}

# Let 1,000 members join and leave a consumer group with a backlog of this many ids. Needs an idle machine.
large-group ids="1000000":
    GROUP_IDS={{ids}} cargo test --workspace --test processes -- --ignored --nocapture group_scale::

# Run the Rust tests that take minutes on a small machine.
slow-tests:
    cargo test --workspace -- --ignored performance_cases injected_bugs:: import_order::

# Run the checks that are too slow for `check`.
slow: slow-tests compat migrations jvm-versions large-group (fuzz "60")
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps
    cargo build --locked
    cargo test --locked --manifest-path ops/bench/peers/Cargo.toml
    cargo simulate run --seeds 200
    cargo simulate run --seeds 50 --backup
    cargo simulate run --seeds 100 --groups
    cargo simulate run --seeds 100 --repairs
    cargo simulate run --seeds 100 --discovery
    cargo simulate harness
