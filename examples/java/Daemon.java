import com.sun.jna.Library;
import com.sun.jna.Native;
import com.sun.jna.Pointer;
import com.sun.jna.Structure;
import java.util.ArrayList;
import java.util.List;

/**
 * Like ../c/daemon.c, but with one blocking thread instead of a poll loop, and without answering
 * calls. It uses the C library through JNA.
 *
 *     export GRAPEVINE_KEY_FILE=cluster.keys  # from `grapevine keygen --output`
 *     java -cp jna.jar Daemon.java 10.0.0.7:80 10.0.0.7:9000 10.0.0.8:9000  # service, bind, seed
 */
public class Daemon {
    interface Grapevine extends Library {
        Grapevine LIB = Native.load("grapevine", Grapevine.class);

        Pointer gv_start(String[] settings);
        int gv_wait_joined(Pointer node, int timeout);
        String gv_addr(Pointer node);
        String gv_error();
        String gv_error_code();
        int gv_set(Pointer node, String key, String value, long ttl);
        Pointer gv_watch(Pointer node, String prefix);
        Change gv_next_change(Pointer changes, int timeout);
        int gv_leave(Pointer node, int timeout);
        void gv_free(Pointer result);
    }

    static final int GV_REMOVED = 2;

    /** A gv_entry, up to the last field that we need. */
    @Structure.FieldOrder({"peer", "key", "value"})
    public static class Entry extends Structure implements Structure.ByReference {
        public String peer, key, value;
    }

    @Structure.FieldOrder({"kind", "entry"})
    public static class Change extends Structure {
        public int kind;
        public Entry entry;
    }

    public static void main(String[] args) {
        System.setProperty("jna.encoding", "UTF-8");
        Grapevine lib = Grapevine.LIB;
        String bind = args.length > 1 ? args[1] : "127.0.0.1:0";
        String keyFile = System.getenv("GRAPEVINE_KEY_FILE");
        List<String> settings = new ArrayList<>(List.of("bind", bind));
        if (args.length > 2) settings.addAll(List.of("seed", args[2]));
        if (keyFile != null) settings.addAll(List.of("key_file", keyFile));
        // JNA terminates the array with NULL.
        Pointer node = lib.gv_start(settings.toArray(new String[0]));
        // Until the node has joined, a watch lacks the other members' entries.
        boolean hasJoined = node != null && lib.gv_wait_joined(node, 60_000) == 1;
        Pointer changes = hasJoined ? lib.gv_watch(node, "service/") : null;
        if (changes == null || lib.gv_set(node, "service/web", args.length > 0 ? args[0] : "10.0.0.7:80", 0) < 0) {
            System.err.println(lib.gv_error());
            System.exit(1);
        }
        Runtime.getRuntime().addShutdownHook(new Thread(() -> lib.gv_leave(node, 5000)));
        System.out.println(lib.gv_addr(node) + " is up");
        while (true) {
            Change change = lib.gv_next_change(changes, -1);
            if (change == null) {
                if (lib.gv_error_code().equals("interrupted")) continue;
                return;
            }
            Entry entry = change.entry;
            if (change.kind == GV_REMOVED) {
                System.out.println(entry.peer + " no longer has " + entry.key);
            } else {
                System.out.println(entry.peer + " has " + entry.key + " at " + entry.value);
            }
            lib.gv_free(change.getPointer());
        }
    }
}
