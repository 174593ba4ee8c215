package cairn.client;

import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannelBuilder;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The contents of a client's token and certificate files at one moment. */
record Credentials(
    Optional<TlsSettings> tls,
    Optional<String> ca,
    Optional<String> certificate,
    Optional<String> key,
    Optional<String> token) {
  private static final int FILE_BYTES_MAX = 1 << 20;
  private static final Pattern KEY = Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]*)-----END");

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
    certificate.ifPresent(text ->
        checkKey(
            certificates(text, tls.flatMap(TlsSettings::certFile).orElseThrow())
                .getFirst()
                .getPublicKey()));
    return this;
  }

  ManagedChannelBuilder<?> channelTo(String target) {
    ManagedChannelBuilder<?> builder = Grpc.newChannelBuilder(target, channelCredentials());
    tls.flatMap(TlsSettings::serverName).ifPresent(builder::overrideAuthority);
    return builder;
  }

  private ChannelCredentials channelCredentials() {
    if (tls.isEmpty()) {
      return InsecureChannelCredentials.create();
    }
    TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder();
    try {
      if (ca.isPresent()) {
        builder.trustManager(stream(ca.get()));
      }
      if (certificate.isPresent()) {
        builder.keyManager(stream(certificate.get()), stream(key.orElseThrow()));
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

  private void checkKey(PublicKey publicKey) {
    Path file = tls.flatMap(TlsSettings::keyFile).orElseThrow();
    Matcher pem = KEY.matcher(key.orElseThrow());
    if (!pem.find()) {
      throw new IllegalArgumentException(
          file
              + " must hold an unencrypted PKCS#8 key; convert it with `openssl pkcs8 -topk8"
              + " -nocrypt`");
    }
    if (!isPair(pem.group(1), publicKey)) {
      throw new IllegalArgumentException(
          file + " is not the key of " + tls.flatMap(TlsSettings::certFile).orElseThrow());
    }
  }

  private static boolean isPair(String privateKey, PublicKey publicKey) {
    String algorithm = publicKey.getAlgorithm();
    try {
      Signature signature =
          Signature.getInstance(
              switch (algorithm) {
                case "EC" -> "SHA256withECDSA";
                case "RSA" -> "SHA256withRSA";
                default -> algorithm;
              });
      signature.initSign(
          KeyFactory.getInstance(algorithm)
              .generatePrivate(
                  new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(privateKey))));
      byte[] proof = signature.sign();
      signature.initVerify(publicKey);
      return signature.verify(proof);
    } catch (GeneralSecurityException | IllegalArgumentException invalid) {
      return false;
    }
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
