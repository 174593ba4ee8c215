package cairn.client;

import java.nio.file.Path;
import java.util.Objects;
import java.util.Optional;

/**
 * The immutable TLS settings of a client. The files are PEM, and are read again when they change.
 */
public final class TlsSettings {
  private static final TlsSettings DEFAULTS = new TlsSettings(null, null, null, null);

  private final Path caFile;
  private final Path certFile;
  private final Path keyFile;
  private final String serverName;

  private TlsSettings(Path caFile, Path certFile, Path keyFile, String serverName) {
    this.caFile = caFile;
    this.certFile = certFile;
    this.keyFile = keyFile;
    this.serverName = serverName;
  }

  /** Trusts the JVM's certificate authorities, and presents no certificate. */
  public static TlsSettings defaults() {
    return DEFAULTS;
  }

  /** Trusts only the certificate authorities in this file. */
  public TlsSettings withCaFile(Path caFile) {
    return new TlsSettings(Objects.requireNonNull(caFile), certFile, keyFile, serverName);
  }

  /** Presents a certificate, for mutual TLS. The key is PKCS#8, PKCS#1 or SEC 1, unencrypted. */
  public TlsSettings withIdentity(Path certFile, Path keyFile) {
    return new TlsSettings(
        caFile, Objects.requireNonNull(certFile), Objects.requireNonNull(keyFile), serverName);
  }

  /** Expects this name in every node's certificate, instead of the endpoint's host. */
  public TlsSettings withServerName(String serverName) {
    return new TlsSettings(caFile, certFile, keyFile, Objects.requireNonNull(serverName));
  }

  Optional<Path> caFile() {
    return Optional.ofNullable(caFile);
  }

  Optional<Path> certFile() {
    return Optional.ofNullable(certFile);
  }

  Optional<Path> keyFile() {
    return Optional.ofNullable(keyFile);
  }

  Optional<String> serverName() {
    return Optional.ofNullable(serverName);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof TlsSettings that
        && Objects.equals(caFile, that.caFile)
        && Objects.equals(certFile, that.certFile)
        && Objects.equals(keyFile, that.keyFile)
        && Objects.equals(serverName, that.serverName);
  }

  @Override
  public int hashCode() {
    return Objects.hash(caFile, certFile, keyFile, serverName);
  }
}
