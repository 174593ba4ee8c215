package cairn.client;

import cairn.api.v1.AtomicWrite;
import cairn.api.v1.Event;
import cairn.api.v1.Payload;
import cairn.api.v1.WriteRequest;
import cairn.shaded.com.google.protobuf.ByteString;

final class Requests {
  private Requests() {}

  static AtomicWrite atomicWrite(long number, int bytes) {
    Payload.Builder payload = Payload.newBuilder().setData(ByteString.copyFrom(new byte[bytes]));
    return AtomicWrite.newBuilder()
        .addEvents(Event.newBuilder().setSequenceNumber(number).setPayload(payload))
        .build();
  }

  static WriteRequest write(String persistenceId, long number, int bytes) {
    return WriteRequest.newBuilder()
        .setPersistenceId(persistenceId)
        .setWriterId("writer")
        .setAfter(number - 1)
        .addAtomicWrites(atomicWrite(number, bytes))
        .build();
  }
}
