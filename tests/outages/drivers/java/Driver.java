import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.stub.StreamObserver;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeUnit;

/** Runs the test's commands with jetcd. libraries.py describes the protocol. */
public class Driver {
  static final long SESSION_SECONDS = 600;
  static final ByteSequence VALUE = bytes("value");

  Client client;
  volatile long session;

  public static void main(String[] arguments) throws IOException {
    Map<String, Driver> routes = new HashMap<>();
    var commands = new BufferedReader(new InputStreamReader(System.in));

    for (String line; (line = commands.readLine()) != null; ) {
      String[] words = line.split(" ");
      String id = words[0];
      Driver driver = routes.computeIfAbsent(words[1], route -> new Driver());

      driver.run(id, words[2], words[3], Long.parseLong(words[4])).whenComplete((result, error) -> {
        if (error == null) {
          reply(id, "ok", result);
        } else {
          reply(id, "failed", error instanceof CompletionException ? error.getCause() : error);
        }
      });
    }
    System.exit(0);
  }

  static void reply(String id, String kind, Object detail) {
    long now = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
    System.out.println(id + " " + now + " " + kind + " " + String.valueOf(detail).replace('\n', ' '));
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  CompletableFuture<?> run(String id, String operation, String key, long seconds) {
    return switch (operation) {
      case "connect" -> connect(key);
      case "watch", "watch-leader" -> watch(id, bytes(key), operation.equals("watch-leader"));
      case "observe" -> observe(id, bytes(key));
      case "keep-alive" -> keepAlive(id, bytes(key), seconds);
      // jetcd's calls have no deadline, so an application can only stop waiting.
      default -> call(operation, bytes(key)).orTimeout(seconds, TimeUnit.SECONDS);
    };
  }

  CompletableFuture<?> connect(String endpoints) {
    String[] urls = Arrays.stream(endpoints.split(",")).map(it -> "http://" + it).toArray(String[]::new);
    ClientBuilder builder = Client.builder().endpoints(urls);
    if (System.getenv("LOGIN") != null) {
      builder.user(bytes(System.getenv("LOGIN"))).password(bytes(System.getenv("PASSWORD")));
    }

    client = builder.build();
    return client.getLeaseClient().grant(SESSION_SECONDS).thenAccept(lease -> session = lease.getID());
  }

  CompletableFuture<?> call(String operation, ByteSequence key) {
    var kv = client.getKVClient();
    var leases = client.getLeaseClient();
    var locks = client.getLockClient();
    var elections = client.getElectionClient();

    return switch (operation) {
      case "get" -> kv.get(key).thenApply(Driver::version);
      case "get-serializable" -> kv.get(key, GetOption.builder().withSerializable(true).build()).thenApply(Driver::version);

      case "put" -> kv.put(key, VALUE).thenApply(done -> key);
      case "txn" -> kv.txn()
          .If(new Cmp(bytes("quiet"), Cmp.Op.GREATER, CmpTarget.version(0)))
          .Then(Op.put(key, VALUE, PutOption.DEFAULT))
          .commit()
          .thenApply(done -> key);
      case "delete" -> kv.delete(key).thenApply(done -> "");

      case "grant" -> leases.grant(SESSION_SECONDS).thenApply(done -> "");
      case "renew" -> leases.keepAliveOnce(session).thenApply(done -> "");
      case "time-to-live" -> leases.timeToLive(session, LeaseOption.DEFAULT).thenApply(lease -> {
        if (lease.getTTL() <= 0) {
          throw new IllegalStateException("the lease is gone");
        }
        return "";
      });

      case "lock" -> locks.lock(key, session).thenApply(held -> held.getKey());
      case "unlock" -> locks.lock(key, session).thenCompose(held -> locks.unlock(held.getKey())).thenApply(done -> "");
      case "campaign" -> elections.campaign(key, session, VALUE).thenApply(won -> won.getLeader().getKey());
      case "resign" -> elections.campaign(key, session, VALUE)
          .thenCompose(won -> elections.resign(won.getLeader()))
          .thenApply(done -> "");

      default -> throw new IllegalArgumentException("unknown operation " + operation);
    };
  }

  static long version(GetResponse response) {
    return response.getKvs().isEmpty() ? 0 : response.getKvs().get(0).getVersion();
  }

  CompletableFuture<?> watch(String id, ByteSequence key, boolean requiresLeader) {
    var end = new CompletableFuture<String>();
    Watch.Listener listener = Watch.listener(
        response -> response.getEvents().forEach(event -> reply(id, "event", event.getKeyValue().getVersion())),
        error -> reply(id, "error", error),
        () -> end.complete("the watcher was closed"));

    client.getWatchClient().watch(key, WatchOption.builder().withRequireLeader(requiresLeader).build(), listener);
    return end;
  }

  CompletableFuture<?> observe(String id, ByteSequence name) {
    var end = new CompletableFuture<String>();
    client.getElectionClient().observe(name, new Election.Listener() {
      public void onNext(LeaderResponse response) {
        reply(id, "event", response.getKv().getVersion());
      }

      public void onError(Throwable error) {
        end.completeExceptionally(error);
      }

      public void onCompleted() {
        end.complete("the stream was closed");
      }
    });
    return end;
  }

  CompletableFuture<?> keepAlive(String id, ByteSequence key, long seconds) {
    var end = new CompletableFuture<String>();
    var observer = new StreamObserver<LeaseKeepAliveResponse>() {
      public void onNext(LeaseKeepAliveResponse renewal) {
        reply(id, "event", renewal.getTTL());
      }

      public void onError(Throwable error) {
        reply(id, "error", error);
      }

      public void onCompleted() {
        end.complete("the client gave the lease up");
      }
    };

    var leases = client.getLeaseClient();
    return leases.grant(seconds).thenCompose(lease -> client.getKVClient()
        .put(key, VALUE, PutOption.builder().withLeaseId(lease.getID()).build())
        .thenCompose(done -> {
          leases.keepAlive(lease.getID(), observer);
          return end;
        }));
  }
}
