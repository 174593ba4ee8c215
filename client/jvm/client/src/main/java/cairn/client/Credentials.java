package cairn.client;

import cairn.shaded.io.grpc.ChannelCredentials;
import cairn.shaded.io.grpc.InsecureChannelCredentials;
import cairn.shaded.io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.Optional;

/** The contents of a client's token and certificate files at one moment. */
record Credentials(
    Optional<TlsSettings> tls,
    Optional<String> ca,
    Optional<String> certificate,
    Optional<String> key,
    Optional<String> token) {
  private static final int FILE_BYTES_MAX = 1 << 20;

  /** Reads the files. Throws an {@link IllegalArgumentException} that names an unreadable one. */
  static Credentials read(ClientSettings settings) {
    Optional<TlsSettings> tls = settings.tls();
    return new Credentials(
        tls,
        tls.flatMap(TlsSettings::caFile).map(Credentials::text),
        tls.flatMap(TlsSettings::certFile).map(Credentials::text),
        tls.flatMap(TlsSettings::keyFile).map(Credentials::text),
        settings
            .tokenFile()
            .map(file -> checkToken(text(file), file.toString()))
            .or(settings::token));
  }

  static String checkToken(String text, String source) {
    String token = text.strip();
    if (token.isEmpty() || !token.chars().allMatch(unit -> unit > ' ' && unit <= '~')) {
      throw new IllegalArgumentException(
          source + " must hold one token, as written by `cairn auth token`");
    }
    return token;
  }

  /**
   * Checks the certificates and the key. A rotation that has replaced only one of a pair fails
   * here.
   */
  Credentials checked() {
    ca.ifPresent(text -> certificates(text, tls.flatMap(TlsSettings::caFile).orElseThrow()));
    key.ifPresent(_ -> pkcs8Key());
    return this;
  }

  ChannelCredentials forChannel() {
    if (tls.isEmpty()) {
      return InsecureChannelCredentials.create();
    }
    TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder();
    try {
      if (ca.isPresent()) {
        builder.trustManager(stream(ca.get()));
      }
      if (certificate.isPresent()) {
        builder.keyManager(stream(certificate.get()), stream(pkcs8Key()));
      }
    } catch (IOException impossible) {
      throw new AssertionError("reading from memory failed", impossible);
    }
    return builder.build();
  }

  private static List<Certificate> certificates(String text, Path file) {
    try {
      List<Certificate> certificates =
          List.copyOf(CertificateFactory.getInstance("X.509").generateCertificates(stream(text)));
      if (certificates.isEmpty()) {
        throw new CertificateException("the file is empty");
      }
      return certificates;
    } catch (CertificateException invalid) {
      throw new IllegalArgumentException(
          file + " must hold certificates in PEM format: " + invalid.getMessage());
    }
  }

  private String pkcs8Key() {
    Path certFile = tls.flatMap(TlsSettings::certFile).orElseThrow();
    return PrivateKeys.toPkcs8(
        key.orElseThrow(),
        tls.flatMap(TlsSettings::keyFile).orElseThrow(),
        certificates(certificate.orElseThrow(), certFile).getFirst().getPublicKey(),
        certFile);
  }

  private static String text(Path file) {
    try (InputStream input = Files.newInputStream(file)) {
      byte[] bytes = input.readNBytes(FILE_BYTES_MAX + 1);
      if (bytes.length > FILE_BYTES_MAX) {
        throw new IllegalArgumentException(
            file + " is larger than 1 MiB, so it is not a token, certificate or key");
      }
      // Editors on Windows add a byte order mark, and PowerShell writes UTF-16.
      boolean utf16 = bytes.length > 0 && (bytes[0] & 0xFE) == 0xFE;
      return new String(bytes, utf16 ? StandardCharsets.UTF_16 : StandardCharsets.UTF_8)
          .replace("\uFEFF", "");
    } catch (IOException unreadable) {
      throw new IllegalArgumentException(
          "cannot read " + file + ": " + unreadable.getClass().getSimpleName());
    }
  }

  private static InputStream stream(String text) {
    return new ByteArrayInputStream(text.getBytes(StandardCharsets.UTF_8));
  }

  /** Leaves out the key and the token. */
  @Override
  public String toString() {
    return "Credentials";
  }
}
