import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;

/** Writes through pgjdbc until the first error: Client PORT checked|unchecked */
class Client {
    public static void main(String[] arguments) throws Exception {
        String url = "jdbc:postgresql://127.0.0.1:" + arguments[0] + "/postgres?user=postgres&password=super&sslResponseTimeout=30000";
        boolean checks = arguments[1].equals("checked");
        Connection connection = DriverManager.getConnection(url);
        while (true) {
            // HikariCP checks a connection in the same way before it hands it out.
            if (checks && !connection.isValid(0)) {
                connection = DriverManager.getConnection(url);
            }
            connection.setAutoCommit(false);
            try (PreparedStatement insert = connection.prepareStatement("INSERT INTO written VALUES (?)")) {
                insert.setString(1, "pgjdbc");
                insert.executeUpdate();
            }
            Thread.sleep(30);
            connection.commit();
            connection.setAutoCommit(true);
            Thread.sleep(90);
        }
    }
}
