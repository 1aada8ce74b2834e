// Appends records to a log, while another thread follows it.
//
//     c++ -std=c++20 log.cpp $(pkg-config --cflags --libs tenfour) -pthread -o log && ./log tcp:127.0.0.1:9100
#include <iostream>
#include <tenfour.hpp>

static std::span<const std::byte> as_record(std::string_view text) { return std::as_bytes(std::span(text)); }

// Returns the log up to its full stop, or what has arrived when it has been idle for a minute.
static std::string follow(tenfour::Client &client) {
    std::string text;
    std::array<char, 4096> chunk;
    while (!text.ends_with('.')) {
        const std::size_t count = client.read_beyond("logs", "steps", text.size(), std::as_writable_bytes(std::span(chunk)), std::chrono::minutes(1));
        if (count == 0) break;
        text.append(chunk.data(), count);
    }
    return text;
}

int main(int argc, char **argv) try {
    const std::string address = argc > 1 ? argv[1] : "tcp:127.0.0.1:9100";
    tenfour::Client client(address.starts_with("http") ? tenfour::Config{.http = address} : tenfour::Config{.endpoints = {address}});
    client.create_bucket("logs");
    client.remove("logs", "steps");
    std::future<std::string> follower = std::async(std::launch::async, follow, std::ref(client));

    const tenfour::Object created = client.append("logs", "steps", 0, as_record("steps:"));
    tenfour::Appender log = client.appender("logs", "steps", {.offset = created.size});
    log.wait_durable(log.append(as_record(" one")));
    for (const char *record : {" two", " three", "."}) log.append(as_record(record));
    log.close();
    std::cout << follower.get() << ' ' << log.durable_offset() << " bytes over " << client.transport() << '\n';
} catch (const tenfour::Error &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
