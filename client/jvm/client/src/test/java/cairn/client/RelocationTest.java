package cairn.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import cairn.api.v1.Failure;
import java.io.File;
import java.util.List;
import java.util.zip.ZipEntry;
import java.util.zip.ZipFile;
import org.junit.jupiter.api.Test;

class RelocationTest {
  @Test
  void noEntryOfTheApiJarCanClashWithALibraryOfTheApplication() throws Exception {
    var location = Failure.class.getProtectionDomain().getCodeSource().getLocation();
    try (ZipFile jar = new ZipFile(new File(location.toURI()))) {
      List<String> names =
          jar.stream().filter(entry -> !entry.isDirectory()).map(ZipEntry::getName).toList();
      assertTrue(names.contains("META-INF/CAIRN-NOTICE.txt"));
      String own = "cairn/.*|META-INF/(services/cairn\\..*|CAIRN-.*|MANIFEST.MF)";
      assertEquals(List.of(), names.stream().filter(name -> !name.matches(own)).toList());
    }
  }
}
