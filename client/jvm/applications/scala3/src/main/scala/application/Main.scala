package application

import cairn.api.v1.GroupSettings
import cairn.pekko.query.scaladsl.CairnReadJournal
import cairn.pekko.state.scaladsl.CairnDurableStateStore
import java.util.UUID
import org.apache.pekko.actor.typed.scaladsl.AskPattern.*
import org.apache.pekko.actor.typed.scaladsl.Behaviors
import org.apache.pekko.actor.typed.{ActorRef, ActorSystem, Behavior}
import org.apache.pekko.persistence.query.{NoOffset, PersistenceQuery}
import org.apache.pekko.persistence.state.DurableStateStoreRegistry
import org.apache.pekko.persistence.typed.PersistenceId
import org.apache.pekko.persistence.typed.scaladsl.{Effect, EventSourcedBehavior}
import org.apache.pekko.stream.scaladsl.Sink
import org.apache.pekko.util.Timeout
import scala.concurrent.duration.*
import scala.concurrent.{Await, Future}

final case class Add(item: String, replyTo: ActorRef[String])

def cart(entityType: String): Behavior[Add] =
  EventSourcedBehavior[Add, String, String](
    PersistenceId(entityType, "1"),
    "",
    (_, add) => Effect.persist(add.item).thenReply(add.replyTo)(identity),
    _ + _
  ).withTagger(_ => Set(entityType)).snapshotWhen((_, _, number) => number == 1)

def check[T](expected: T, result: Future[T]): Unit =
  val found = Await.result(result, 90.seconds)
  assert(found == expected, s"$found instead of $expected")

/** Uses each of the four plugins. */
@main def Main(): Unit =
  given system: ActorSystem[Nothing] = ActorSystem[Nothing](Behaviors.empty, "application")
  given Timeout = 90.seconds
  import system.executionContext
  val name = UUID.randomUUID().toString
  try
    check("a", system.systemActorOf(cart(name), "first").ask(Add("a", _)))
    check("ab", system.systemActorOf(cart(name), "second").ask(Add("b", _)))

    val queries = PersistenceQuery(system).readJournalFor[CairnReadJournal](CairnReadJournal.Identifier)
    check(Seq("a", "b"), queries.currentEventsByTag(name, NoOffset).map(_.event).runWith(Sink.seq))
    check(Seq("a", "b"), queries.eventsBySlices[String](name, 0, 1023, NoOffset).map(_.event).take(2).runWith(Sink.seq))

    val group = queries.group(name)
    check(true, group.create(GroupSettings.newBuilder().setTag(name).build()))
    val keyed = queries.consume(name).mapConcat(_.keyedEvents).take(2).runWith(Sink.seq)
    check(Seq("a", "b"), keyed.map(_.sortBy(_.key).flatMap(_.envelopes).map(_.event)))
    check(name, group.describe().map(_.getName))

    val states = DurableStateStoreRegistry(system).durableStateStoreFor[CairnDurableStateStore[String]](CairnDurableStateStore.Identifier)
    check(Some("c"), states.upsertObject(name, 1, "c", "").flatMap(_ => states.getObject(name)).map(_.value))
    println("Persisted and queried from Scala 3")
  finally system.terminate()
