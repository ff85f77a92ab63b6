// Writes through lib/pq until the first error: client PORT. database/sql replaces a closed connection by itself, so nothing is checked here.
package main

import (
	"database/sql"
	"log"
	"os"
	"time"

	_ "github.com/lib/pq"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	pool, err := sql.Open("postgres", "host=127.0.0.1 user=postgres password=super sslmode=disable port="+os.Args[1])
	must(err)
	for {
		transaction, err := pool.Begin()
		must(err)
		_, err = transaction.Exec("INSERT INTO written VALUES ($1)", "lib/pq")
		must(err)
		time.Sleep(30 * time.Millisecond)
		must(transaction.Commit())
		time.Sleep(90 * time.Millisecond)
	}
}
