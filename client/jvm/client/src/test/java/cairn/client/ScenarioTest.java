package cairn.client;

import static cairn.testing.Eventually.await;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;

import cairn.api.v1.ConsumeRequest;
import cairn.api.v1.FollowResponse;
import cairn.api.v1.StoredEvent;
import cairn.api.v1.SubscribeRequest;
import cairn.api.v1.SubscribeResponse;
import cairn.api.v1.WriteRequest;
import cairn.shaded.com.google.protobuf.ByteString;
import cairn.testing.TestCluster;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.PrintWriter;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The runner of the fault scenarios that all clients share. See client/scenarios/README.md. */
class ScenarioTest {
  /** The sequence number of an event, and what follows it in an answer. */
  private record Delivery(long number, String key) {
    Delivery(StoredEvent stored, String key) {
      this(stored.getEvent().getSequenceNumber(), key);
    }
  }

  private CairnClient client;

  /** Reads from the open subscription or member. */
  private Supplier<List<Delivery>> nextBatch;

  @AfterEach
  void disconnect() {
    if (client != null) {
      client.close();
    }
  }

  @Test
  @Timeout(value = 15, unit = TimeUnit.MINUTES)
  void clientPassesTheSharedScenarios() throws IOException, InterruptedException {
    String play = TestCluster.checkout().resolve("client/scenarios/play.py").toString();
    Process player =
        new ProcessBuilder("python3", play, TestCluster.binary(), "subscribe", "follow", "delete")
            .start();
    try (BufferedReader calls = player.inputReader();
        PrintWriter answers = new PrintWriter(player.outputWriter(), true)) {
      for (String line; (line = calls.readLine()) != null; ) {
        try {
          answers.println(answer(line.split(" ")));
        } catch (CompletionException error) {
          String outcome = CairnException.in(error).map(ScenarioTest::outcome).orElse("error");
          answers.println(outcome + " # " + error.getMessage().replace('\n', ' '));
        }
      }
    }
    String errors = player.errorReader().lines().collect(joining("\n"));
    assertEquals(0, player.waitFor(), errors);
  }

  private String answer(String[] words) {
    String id = words[1];
    switch (words[0]) {
      case "connect" -> {
        disconnect();
        Duration timeout = Duration.ofSeconds(Long.parseLong(words[2]));
        client =
            CairnClient.create(
                ClientSettings.of(List.of(words[1].split(","))).withTimeout(timeout));
      }
      case "append" -> {
        WriteRequest.Builder write = Requests.write(id, Long.parseLong(words[2]), 0).toBuilder();
        write
            .getAtomicWritesBuilder(0)
            .getEventsBuilder(0)
            .getPayloadBuilder()
            .setData(ByteString.copyFromUtf8(words[4]));
        await(client.write(write.setWriterId(words[3]).build()));
        return "stored";
      }
      case "delete" -> await(client.deleteTo(id, Long.parseLong(words[2]), false));
      case "subscribe" -> {
        return read(id, ByteString.EMPTY);
      }
      case "resume" -> {
        return read(id, ByteString.copyFrom(Base64.getDecoder().decode(words[2])));
      }
      case "follow" -> {
        open(client.follow(id, 1), ScenarioTest::followed);
        return take(Long.parseLong(words[2]));
      }
      case "tail" -> open(client.subscribe(subscription(id).build()), ScenarioTest::subscribed);
      case "join" ->
          open(
              client.consume(ConsumeRequest.Join.newBuilder().setGroup(words[1]).build()),
              ScenarioTest::acknowledged);
      case "take" -> {
        return take(Long.parseLong(words[2]));
      }
      default -> throw new IllegalArgumentException(words[0]);
    }
    return "done";
  }

  private <T> void open(Cursor<T> cursor, Function<T, List<Delivery>> events) {
    nextBatch = () -> events.apply(await(cursor.next()).orElseThrow());
  }

  private String take(long last) {
    List<Delivery> events = new ArrayList<>();
    while (events.isEmpty() || events.getLast().number() < last) {
      events.addAll(nextBatch.get());
    }
    return joined(events);
  }

  private String read(String id, ByteString offset) {
    List<Delivery> events = new ArrayList<>();
    try (Cursor<SubscribeResponse> cursor =
        client.subscribe(subscription(id).setOffset(offset).setCurrent(true).build())) {
      for (Optional<SubscribeResponse> page; (page = await(cursor.next())).isPresent(); ) {
        events.addAll(subscribed(page.get()));
        offset = page.get().getOffset();
      }
    }
    return joined(events) + offsetWord(offset);
  }

  private static SubscribeRequest.Builder subscription(String id) {
    return SubscribeRequest.newBuilder().setPersistenceIdPrefix(id);
  }

  private static List<Delivery> followed(FollowResponse page) {
    return page.getEventsList().stream().map(stored -> new Delivery(stored, "")).toList();
  }

  private static List<Delivery> subscribed(SubscribeResponse page) {
    return page.getEventsList().stream().map(event -> new Delivery(event.getEvent(), "")).toList();
  }

  private static List<Delivery> acknowledged(ConsumedBatch batch) {
    batch.ack();
    return batch.events().stream()
        .map(event ->
            new Delivery(
                event.stored(), ":" + event.key().generation() + ":" + event.key().position()))
        .toList();
  }

  private static String joined(List<Delivery> events) {
    return events.stream().map(event -> event.number() + event.key()).collect(joining(" "));
  }

  private static String offsetWord(ByteString offset) {
    return " @" + Base64.getEncoder().encodeToString(offset.toByteArray());
  }

  private static String outcome(CairnException error) {
    if (error instanceof UnknownOutcomeException) {
      return "unknown";
    }
    if (error.failure().hasRewind()) {
      return "rewind" + offsetWord(error.failure().getRewind().getOffset());
    }
    return switch (error.reason()) {
      case REASON_CONFLICT -> "conflict";
      case REASON_FENCED -> "fenced";
      default -> "failed";
    };
  }
}
