// client LABEL STRING…: writes and reads through lib/pq. tests/containers/e2e/applications.rs describes the output.
package main

import (
	"database/sql"
	"fmt"
	"log"
	"net"
	"os"
	"time"

	"github.com/lib/pq"
)

// A connection on which no answer may take longer than ten seconds.
type impatient struct{ net.Conn }

func (c impatient) Read(buffer []byte) (int, error) {
	c.SetReadDeadline(time.Now().Add(10 * time.Second))
	return c.Conn.Read(buffer)
}

type dialer struct{}

func (d dialer) Dial(network, address string) (net.Conn, error) {
	return d.DialTimeout(network, address, 0)
}

func (dialer) DialTimeout(network, address string, timeout time.Duration) (net.Conn, error) {
	connection, err := net.DialTimeout(network, address, timeout)
	return impatient{connection}, err
}

func step(pool *sql.DB, table, row string) error {
	var answer string
	if err := pool.QueryRow("INSERT INTO "+table+" VALUES ($1) RETURNING '"+table+"'", row).Scan(&answer); err != nil {
		return err
	}
	if answer == table {
		fmt.Println("ack", row)
	} else {
		fmt.Println("wrong", row, answer)
	}
	if err := pool.QueryRow("SELECT '"+table+" ' || $1", row).Scan(&answer); err != nil {
		return err
	}
	if answer != table+" "+row {
		fmt.Println("wrong", row, answer)
	}
	return nil
}

func work(label string, strings []string, worker int) {
	number := 0
	for attempt := 0; ; attempt++ {
		connector, err := pq.NewConnector(strings[attempt%len(strings)])
		if err != nil {
			log.Fatal(err)
		}
		connector.Dialer(dialer{})
		pool := sql.OpenDB(connector)
		for err == nil {
			number++
			table := fmt.Sprintf("%s_%d", label, number%3)
			err = step(pool, table, fmt.Sprintf("%s/%d/%d", table, worker, number))
			time.Sleep(100 * time.Millisecond)
		}
		fmt.Println("error", err)
		pool.Close()
		time.Sleep(500 * time.Millisecond)
	}
}

func main() {
	go work(os.Args[1], os.Args[2:], 0)
	work(os.Args[1], os.Args[2:], 1)
}
