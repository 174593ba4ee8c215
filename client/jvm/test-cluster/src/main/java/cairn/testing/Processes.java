package cairn.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.stream.Stream;

/** Runs programs and removes their files, without checked exceptions. */
public final class Processes {
  private Processes() {}

  /** Starts a program. */
  public static Process start(ProcessBuilder builder) {
    try {
      return builder.start();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  /** Runs a program and returns its output. Throws if it fails. */
  public static String run(ProcessBuilder builder) {
    Process process = start(builder.redirectErrorStream(true));
    try {
      String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
      if (process.onExit().join().exitValue() != 0) {
        throw new IllegalStateException(
            builder.command() + " exited with " + process.exitValue() + ":\n" + output);
      }
      return output;
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  /** Deletes a directory with its contents. */
  public static void deleteTree(Path dir) {
    try (Stream<Path> paths = Files.walk(dir)) {
      for (Path path : paths.sorted(Comparator.reverseOrder()).toList()) {
        Files.delete(path);
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
