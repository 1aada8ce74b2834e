// Stores and reads small objects in batches, and reads ranges of an open object.
//
//     c++ -std=c++20 batches.cpp $(pkg-config --cflags --libs tenfour) -o batches && ./batches tcp:127.0.0.1:9100
#include <iostream>
#include <tenfour.hpp>

static std::string_view as_text(std::span<const std::byte> bytes) { return {reinterpret_cast<const char *>(bytes.data()), bytes.size()}; }

int main(int count, char **arguments) try {
    const std::string address = count > 1 ? arguments[1] : "tcp:127.0.0.1:9100";
    tenfour::Client client(address.starts_with("http") ? tenfour::Config{.http = address} : tenfour::Config{.endpoints = {address}});
    client.create_bucket("samples");

    const std::string cat = "a cat", dog = "a small dog";
    const std::vector<tenfour::PutItem> objects = {{"pets/cat", std::as_bytes(std::span(cat))}, {"pets/dog", std::as_bytes(std::span(dog))}};
    for (const auto &result : client.put_many("samples", objects)) result.value(); // throws the item's error

    std::vector<std::byte> buffer(1 << 20);
    for (const auto &result : client.get_many("samples", {{.key = "pets/cat"}, {.key = "pets/fish"}, {.key = "pets/dog", .last = 3}}, buffer)) {
        std::cout << (result ? as_text(result.value().data) : result.error().code) << ", ";
    }

    const tenfour::Handle handle = client.open("samples", "pets/dog", {.one_sided = true});
    const std::size_t length = handle.read(2, std::span(buffer).first(5));
    std::cout << as_text(std::span(buffer).first(length)) << ", " << as_text(handle.view(8).bytes()) << ", ";
    std::cout << client.open_prefix("samples", "pets/").size() << " pets, ";
    std::cout << client.open_many("samples", {"pets/cat"})[0].value().size() << " bytes; " << handle.mode() << " over " << client.transport() << '\n';
} catch (const tenfour::Error &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
