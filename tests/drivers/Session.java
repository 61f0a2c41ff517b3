import java.sql.*;
import java.util.Scanner;

/** For each line of input, runs a prepared statement and prints its value. After an error it connects again. */
public class Session {
    static final String QUERY = "select concat_ws(' ', ? + 1, current_setting('work_mem'), pg_backend_pid())";

    public static void main(String[] arguments) throws SQLException {
        PreparedStatement statement = null;
        for (Scanner input = new Scanner(System.in); input.hasNextInt(); ) {
            if (statement == null) {
                Connection connection = DriverManager.getConnection(arguments[0]);
                connection.createStatement().execute("set work_mem = '7MB'");
                statement = connection.prepareStatement(QUERY);
            }
            statement.setInt(1, input.nextInt());
            try (ResultSet rows = statement.executeQuery()) {
                rows.next();
                System.out.println(rows.getString(1));
            } catch (SQLException error) {
                System.out.println("error " + error.getMessage().lines().findFirst().orElse(""));
                statement = null;
            }
        }
    }
}
