package cairn.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class ClientSettingsTest {
  @Test
  void endpointsAreAcceptedAsPeopleTypeThem() {
    ClientSettings settings =
        ClientSettings.of(
            List.of(" a.example:1", "http://b_1:7101/", "[::1]:7101", "", "a.example:1"));
    assertEquals(List.of("a.example:1", "b_1:7101", "[::1]:7101"), settings.endpoints());
  }

  @ParameterizedTest
  @ValueSource(strings = {"a", "a:", ":7101", "a:0", "a:65536", "a b:1", "unix:///a:1", "a:1/path"})
  void malformedEndpointIsNamed(String endpoint) {
    Exception error =
        assertThrows(IllegalArgumentException.class, () -> ClientSettings.of(List.of(endpoint)));
    assertTrue(error.getMessage().contains('"' + endpoint + '"'), error.getMessage());
  }
}
