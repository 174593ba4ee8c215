package cairn.client;

import java.io.ByteArrayOutputStream;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Arrays;
import java.util.Base64;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads a private key in any unencrypted PEM form. The JDK and gRPC read only PKCS#8. */
final class PrivateKeys {
  private static final Pattern PEM =
      Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]*)-----END");
  private static final int SEQUENCE = 0x30;
  private static final int OCTET_STRING = 0x04;
  private static final byte[] VERSION_0 = {0x02, 1, 0};

  private PrivateKeys() {}

  /**
   * The key in {@code text} as PKCS#8 in PEM.
   *
   * @throws IllegalArgumentException if there is none, or it does not belong to {@code publicKey}
   */
  static String toPkcs8(String text, Path keyFile, PublicKey publicKey, Path certFile) {
    Matcher pem = PEM.matcher(text);
    if (!pem.find()) {
      throw new IllegalArgumentException(
          keyFile + " must hold an unencrypted private key in PEM format");
    }
    try {
      byte[] der = Base64.getMimeDecoder().decode(pem.group(2));
      byte[] pkcs8 =
          pem.group(1) == null
              ? der
              : encode(SEQUENCE, VERSION_0, algorithmOf(publicKey), encode(OCTET_STRING, der));
      if (isPair(pkcs8, publicKey)) {
        return "-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----\n"
            .formatted(Base64.getMimeEncoder().encodeToString(pkcs8));
      }
    } catch (GeneralSecurityException | IllegalArgumentException _) {
      // A damaged key, or one of another algorithm.
    }
    throw new IllegalArgumentException(keyFile + " is not the key of " + certFile);
  }

  /** The algorithm identifier in DER. It is a public key's first field, and under 128 bytes. */
  private static byte[] algorithmOf(PublicKey publicKey) {
    byte[] der = publicKey.getEncoded();
    int start = 2 + (der[1] < 0 ? der[1] & 0x7F : 0);
    return Arrays.copyOfRange(der, start, start + 2 + der[start + 1]);
  }

  /** A DER value of less than 64 KiB. */
  private static byte[] encode(int tag, byte[]... parts) {
    int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
    ByteArrayOutputStream der = new ByteArrayOutputStream();
    der.write(tag);
    if (length > 0xFF) {
      der.write(0x82);
      der.write(length >> 8);
    } else if (length > 0x7F) {
      der.write(0x81);
    }
    der.write(length);
    Arrays.stream(parts).forEach(der::writeBytes);
    return der.toByteArray();
  }

  private static boolean isPair(byte[] pkcs8, PublicKey publicKey) throws GeneralSecurityException {
    String algorithm = publicKey.getAlgorithm();
    Signature signature =
        Signature.getInstance(
            switch (algorithm) {
              case "EC" -> "SHA256withECDSA";
              case "RSA" -> "SHA256withRSA";
              default -> algorithm;
            });
    signature.initSign(
        KeyFactory.getInstance(algorithm).generatePrivate(new PKCS8EncodedKeySpec(pkcs8)));
    byte[] proof = signature.sign();
    signature.initVerify(publicKey);
    return signature.verify(proof);
  }
}
