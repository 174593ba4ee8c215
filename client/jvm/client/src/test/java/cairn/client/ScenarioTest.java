package cairn.client;

import static cairn.testing.Eventually.await;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;

import cairn.api.v1.FollowResponse;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.testing.TestCluster;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.PrintWriter;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import org.junit.jupiter.api.Test;

/** The runner of the fault scenarios that all clients share. See client/scenarios/README.md. */
class ScenarioTest {
  @Test
  void clientPassesTheSharedScenarios() throws IOException, InterruptedException {
    String play = TestCluster.checkout().resolve("client/scenarios/play.py").toString();
    Process player =
        new ProcessBuilder("python3", play, TestCluster.binary(), "subscribe", "follow", "delete")
            .start();
    BufferedReader calls = player.inputReader();
    PrintWriter answers = new PrintWriter(player.outputWriter(), true);
    ClientSettings settings = ClientSettings.of(List.of(calls.readLine()));
    try (CairnClient client = CairnClient.create(settings.withTimeout(Duration.ofSeconds(60)))) {
      for (String line; (line = calls.readLine()) != null; ) {
        String[] words = line.split(" ");
        try {
          answers.println(answer(client, words[0], words[1], Long.parseLong(words[2])));
        } catch (CompletionException error) {
          answers.println(error.getMessage());
        }
      }
    }
    String errors = player.errorReader().lines().collect(joining("\n"));
    assertEquals(0, player.waitFor(), errors);
  }

  private static String answer(CairnClient client, String call, String id, long number) {
    List<StoredEvent> events = new ArrayList<>();
    switch (call) {
      case "subscribe" -> {
        SubscribeRequest request =
            SubscribeRequest.newBuilder().setPersistenceIdPrefix(id).setCurrent(true).build();
        try (Cursor<SubscribeResponse> cursor = client.subscribe(request)) {
          for (Optional<SubscribeResponse> page; (page = await(cursor.next())).isPresent(); ) {
            page.get().getEventsList().forEach(event -> events.add(event.getEvent()));
          }
        }
      }
      case "follow" -> {
        try (Cursor<FollowResponse> cursor = client.follow(id, 1)) {
          FollowResponse page;
          do {
            page = await(cursor.next()).orElseThrow();
            events.addAll(page.getEventsList());
          } while (page.getFollowedTo() < number);
        }
      }
      case "delete" -> {
        await(client.deleteTo(id, number, false));
        return "done";
      }
      default -> throw new IllegalArgumentException(call);
    }
    return events.stream()
        .map(stored -> Long.toString(stored.getEvent().getSequenceNumber()))
        .collect(joining(" "));
  }
}
