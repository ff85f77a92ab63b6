import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;

/** Pooled URL: commits through the pool of docs/connecting.md. It prints a line for each commit, and ends at its first error. */
class Pooled {
    public static void main(String[] arguments) throws Exception {
        String url = arguments[0];
        System.setProperty("com.zaxxer.hikari.aliveBypassWindowMs", "0");
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl(url);
        pool.setPassword(System.getenv("PGPASSWORD"));
        while (true) {
            try (Connection connection = pool.getConnection()) {
                connection.createStatement().execute("INSERT INTO pooled DEFAULT VALUES");
            }
            System.out.println("ack");
            Thread.sleep(50);
        }
    }
}
