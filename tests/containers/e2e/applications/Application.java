import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;

/** Application LABEL STRING: writes and reads through pgjdbc. tests/containers/e2e/applications.rs describes the output. */
class Application {
    static String run(Connection connection, String text, String value) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(text)) {
            statement.setString(1, value);
            ResultSet rows = statement.executeQuery();
            rows.next();
            return rows.getString(1);
        }
    }

    static void pause(int milliseconds) {
        java.util.concurrent.locks.LockSupport.parkNanos(milliseconds * 1_000_000L);
    }

    static void work(String label, String url, int worker) {
        int number = 0;
        while (true) {
            try (Connection connection = DriverManager.getConnection(url, null, System.getenv("PGPASSWORD"))) {
                while (true) {
                    String table = label + "_" + ++number % 3;
                    String row = table + "/" + worker + "/" + number;
                    String inserted = run(connection, "INSERT INTO " + table + " VALUES (?) RETURNING '" + table + "'", row);
                    System.out.println(inserted.equals(table) ? "ack " + row : "wrong " + row + ": " + inserted);
                    String read = run(connection, "SELECT '" + table + " ' || ?", row);
                    if (!read.equals(table + " " + row)) {
                        System.out.println("wrong " + row + ": " + read);
                    }
                    pause(100);
                }
            } catch (SQLException error) {
                System.out.println("error " + error.toString().replace('\n', ' '));
                pause(500);
            }
        }
    }

    public static void main(String[] arguments) {
        for (int worker : new int[] {0, 1}) {
            new Thread(() -> work(arguments[0], arguments[1], worker)).start();
        }
    }
}
