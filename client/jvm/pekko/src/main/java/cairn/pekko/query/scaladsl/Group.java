package cairn.pekko.query.scaladsl;

import cairn.api.v1.ConsumerGroup;
import cairn.api.v1.GroupSettings;
import cairn.api.v1.GroupStart;
import cairn.pekko.internal.Futures;
import java.time.Duration;
import java.util.concurrent.CompletionStage;
import org.apache.pekko.Done;
import scala.concurrent.Future;
import scala.concurrent.duration.FiniteDuration;

/** Administers one consumer group from Scala. It behaves as {@link cairn.client.Group} does. */
public final class Group {
  private final cairn.client.Group delegate;

  Group(cairn.client.Group delegate) {
    this.delegate = delegate;
  }

  /** Creates the group before the first event. False if it exists with the same settings. */
  public Future<Boolean> create(GroupSettings settings) {
    return Futures.toScala(delegate.create(settings));
  }

  /** Creates the group. False if it exists with the same settings. */
  public Future<Boolean> create(GroupSettings settings, GroupStart start) {
    return Futures.toScala(delegate.create(settings, start));
  }

  /** Reads the group's settings, state, members, lag and parked ids. */
  public Future<ConsumerGroup> describe() {
    return Futures.toScala(delegate.describe());
  }

  /** Changes the limits that are not zero. */
  public Future<Done> setLimits(FiniteDuration ackTimeout, int attemptsMax, int parkedMax) {
    return done(delegate.setLimits(Duration.ofNanos(ackTimeout.toNanos()), attemptsMax, parkedMax));
  }

  /** Moves the group forward or back, and releases its parked ids. */
  public Future<Done> seek(GroupStart to) {
    return done(delegate.seek(to));
  }

  /** Delivers the waiting events of a parked id again. False if it is not parked. */
  public Future<Boolean> retry(String persistenceId) {
    return Futures.toScala(delegate.retry(persistenceId));
  }

  /** Releases every parked id, and returns their number. */
  public Future<Integer> retryAll() {
    return Futures.toScala(delegate.retryAll());
  }

  /** Drops the event at which an id is parked or failing, and delivers its later ones. */
  public Future<Done> skip(String persistenceId, long sequenceNr) {
    return done(delegate.skip(persistenceId, sequenceNr));
  }

  /** Delivers one id's events again, from the atomic write that has the given one. */
  public Future<Done> redeliver(String persistenceId, long fromSequenceNr) {
    return done(delegate.redeliver(persistenceId, fromSequenceNr));
  }

  /** Stops the delivery of further batches. */
  public Future<Done> pause() {
    return done(delegate.pause());
  }

  /** Ends a pause, whether an operator or a restore began it. */
  public Future<Done> resume() {
    return done(delegate.resume());
  }

  /** Deletes the group with its progress. */
  public Future<Done> delete() {
    return done(delegate.delete());
  }

  private static Future<Done> done(CompletionStage<Void> stage) {
    return Futures.toScala(stage.thenApply(_ -> Done.getInstance()));
  }
}
